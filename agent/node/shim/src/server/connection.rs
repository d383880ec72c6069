//! The shim's side of a client connection.

use crate::protocol::{AttachOptions, REQUEST_BYTES_MAX, Response, Source};
use rustix::io::Errno;
use rustix::net::{self, RecvFlags, SendFlags};
use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

/// The send buffer of a connection that closes. It holds all that is left in a process's pipes.
const CLOSING_BUFFER_BYTES: usize = 4 << 20;

/// The current purpose of a connection.
#[derive(Clone, Debug)]
pub(super) enum ClientState {
    /// Idle: the client may send a request.
    Idle,
    /// Waiting for the container to exit.
    Waiting,
    /// Waiting for this exec to exit.
    WaitingForExec(String),
    /// Streaming stdio. Holds the process's session number and the selected streams.
    Streaming(u64, AttachOptions),
}

impl PartialEq for ClientState {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Idle, Self::Idle) | (Self::Waiting, Self::Waiting) => true,
            (Self::WaitingForExec(a), Self::WaitingForExec(b)) => a == b,
            (Self::Streaming(a, _), Self::Streaming(b, _)) => a == b,
            _ => false,
        }
    }
}

pub(crate) struct Client {
    pub(super) id: u64,
    pub(super) fd: OwnedFd,
    pub(super) state: ClientState,
    /// It has attached to a container that was already running.
    pub(super) is_late: bool,
    /// Packets that did not fit into the socket buffer. The queue stays short, because the
    /// process's output is not read while it is non-empty.
    queue: VecDeque<Vec<u8>>,
    blocked_since: Option<Instant>,
    input_ended: bool,
    /// Close the connection once the queue is sent.
    closing: bool,
    dead: bool,
}

impl Client {
    pub(super) fn new(id: u64, fd: OwnedFd) -> Self {
        Self {
            id,
            fd,
            state: ClientState::Idle,
            is_late: false,
            queue: VecDeque::new(),
            blocked_since: None,
            input_ended: false,
            closing: false,
            dead: false,
        }
    }

    pub(super) fn respond(&mut self, response: &Response) {
        if let Ok(packet) = postcard::to_vec(response) {
            self.send(&packet);
        }
    }

    /// Sends a packet, or queues it if the socket is full. Preserves order.
    pub(super) fn send(&mut self, packet: &[u8]) {
        if self.queue.is_empty() {
            match net::send(&self.fd, packet, SendFlags::NOSIGNAL | SendFlags::DONTWAIT) {
                Ok(_) => return,
                Err(Errno::AGAIN | Errno::NOBUFS | Errno::INTR) => {}
                Err(_) => return self.disconnect(),
            }
        }
        self.blocked_since.get_or_insert_with(Instant::now);
        self.queue.push_back(packet.to_vec());
    }

    pub(super) fn flush(&mut self) {
        while let Some(packet) = self.queue.front() {
            match net::send(&self.fd, packet, SendFlags::NOSIGNAL | SendFlags::DONTWAIT) {
                Ok(_) => {
                    self.queue.pop_front();
                    self.blocked_since = Some(Instant::now());
                }
                Err(Errno::AGAIN | Errno::NOBUFS | Errno::INTR) => return,
                Err(_) => return self.disconnect(),
            }
        }
        self.blocked_since = None;
        self.dead |= self.closing;
    }

    /// Receives a packet and returns its length: 0 at EOF, `None` if no packet is ready.
    pub(super) fn receive(&self, buffer: &mut [u8]) -> Option<usize> {
        match net::recv(&self.fd, buffer, RecvFlags::DONTWAIT) {
            Ok((length, _)) => Some(length),
            Err(Errno::AGAIN | Errno::INTR) => None,
            Err(_) => Some(0),
        }
    }

    /// Receives a request into a new buffer, which is empty at EOF.
    pub(super) fn receive_request(&self) -> Option<Vec<u8>> {
        // Peek at the packet's full length.
        let peek = RecvFlags::DONTWAIT | RecvFlags::PEEK | RecvFlags::TRUNC;
        let length = match net::recv(&self.fd, &mut [0; 1][..], peek) {
            Ok((_, length)) => length.min(REQUEST_BYTES_MAX),
            Err(Errno::AGAIN | Errno::INTR) => return None,
            Err(_) => 0,
        };
        let mut packet = vec![0; length];
        if length > 0 {
            self.receive(&mut packet)?;
        }
        Some(packet)
    }

    pub(super) fn stop_input(&mut self) {
        self.input_ended = true;
    }

    /// Closes the connection after all queued packets are sent.
    pub(super) fn close(&mut self) {
        self.closing = true;
        if self.is_blocked() {
            // The kernel then keeps the packets for a slow client, also after the shim has exited.
            let _ = net::sockopt::set_socket_send_buffer_size_force(&self.fd, CLOSING_BUFFER_BYTES);
        }
        self.flush();
    }

    pub(super) fn disconnect(&mut self) {
        self.dead = true;
    }

    pub(super) fn is_dead(&self) -> bool {
        self.dead
    }

    pub(super) fn is_blocked(&self) -> bool {
        !self.queue.is_empty()
    }

    pub(super) fn blocked_for(&self) -> Option<Duration> {
        self.blocked_since
            .filter(|_| self.is_blocked())
            .map(|since| since.elapsed())
    }

    /// Returns true if the connection should be polled for a request or EOF, and not for stdin.
    pub(super) fn expects_request(&self) -> bool {
        !matches!(self.state, ClientState::Streaming(..))
    }

    pub(super) fn stream(&self) -> Option<(u64, AttachOptions)> {
        match self.state {
            ClientState::Streaming(number, attach) => Some((number, attach)),
            _ => None,
        }
    }

    pub(super) fn is_attached_to(&self, number: u64) -> bool {
        self.stream()
            .is_some_and(|(attached, _)| attached == number)
    }

    pub(super) fn sends_input(&self) -> bool {
        !self.input_ended && self.stream().is_some_and(|(_, attach)| attach.stdin)
    }

    pub(super) fn wants_output(&self, number: u64, source: Source) -> bool {
        self.stream().is_some_and(|(attached, attach)| {
            let selected = match source {
                Source::Stdout => attach.stdout,
                Source::Stderr => attach.stderr,
            };
            attached == number && selected && !self.closing
        })
    }
}
