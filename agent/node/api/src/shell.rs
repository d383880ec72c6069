//! `/skep/v1/shell`: connects an admin to a process on this node's own system.

use crate::http::hijack::{UpgradedIo, switching_protocols};
use crate::http::request::Call;
use crate::http::response::Reply;
use crate::http::router::Router;
use skep_backend::OperatingSystem;
use skep_base::error::{Error, Result};
use skep_types::os::{SHELL_PATH, ShellFrame};
use smol::channel::{Receiver, Sender, bounded};
use smol::future::FutureExt as _;
use smol::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

pub(crate) fn routes<B: OperatingSystem>(router: &mut Router<B>) {
    router.post(SHELL_PATH, open);
}

async fn open<B: OperatingSystem>(mut call: Call<B>) -> Result<Reply> {
    let request = call.json().await?;
    let upgrade = call.upgrade.take();
    let upgrade = upgrade.ok_or_else(|| Error::invalid("a shell needs the header Upgrade: tcp"))?;
    let (to_process, input) = bounded(1);
    let (output, from_process) = bounded(1);
    call.node.start_shell(request, input, output).await?;
    let relay = async move {
        if let Ok(connection) = upgrade.await {
            let (reader, writer) = smol::io::split(UpgradedIo { connection });
            receive(reader, to_process)
                .or(send(from_process, writer))
                .await;
        }
    };
    skep_base::threads::spawn(relay).detach();
    Ok(switching_protocols("application/octet-stream"))
}

/// Returns when the client is gone, or has sent something else than a frame.
async fn receive(mut reader: impl AsyncRead + Unpin, to_process: Sender<ShellFrame>) -> Option<()> {
    loop {
        let mut header = [0; ShellFrame::HEADER_BYTES];
        reader.read_exact(&mut header).await.ok()?;
        let mut body = vec![0; ShellFrame::body_bytes(header)?];
        reader.read_exact(&mut body).await.ok()?;
        to_process
            .send(ShellFrame::decode(header, body)?)
            .await
            .ok()?;
    }
}

/// Returns when the client is gone.
async fn send(
    from_process: Receiver<ShellFrame>,
    mut writer: impl AsyncWrite + Unpin,
) -> Option<()> {
    while let Ok(frame) = from_process.recv().await {
        writer.write_all(&frame.encode()).await.ok()?;
        writer.flush().await.ok()?;
    }
    // The client closes the connection. With input unread, a close here could cost it the last frames.
    std::future::pending().await
}
