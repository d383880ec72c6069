//! A list that needs no memory, because a volume may have millions of files.

use serde::{Serialize, de::DeserializeOwned};
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::marker::PhantomData;
use std::path::Path;

/// Items in a temporary file.
pub(super) struct DiskList<T> {
    file: BufWriter<File>,
    item: PhantomData<T>,
}

impl<T: Serialize + DeserializeOwned> DiskList<T> {
    pub(super) fn create(path: &Path) -> io::Result<Self> {
        let file = File::create_new(path)?;
        std::fs::remove_file(path)?;
        Ok(Self {
            file: BufWriter::new(file),
            item: PhantomData,
        })
    }

    pub(super) fn push(&mut self, item: &T) -> io::Result<()> {
        let bytes = postcard::to_vec(item).map_err(io::Error::other)?;
        self.file.write_all(&bytes.len().to_ne_bytes())?;
        self.file.write_all(&bytes)
    }

    pub(super) fn for_each(self, mut visit: impl FnMut(&T) -> io::Result<()>) -> io::Result<()> {
        let mut file = BufReader::new(self.file.into_inner()?);
        file.rewind()?;
        while !file.fill_buf()?.is_empty() {
            let mut length = [0; size_of::<usize>()];
            file.read_exact(&mut length)?;
            let length = usize::from_ne_bytes(length) as u64;
            let mut bytes = Vec::new();
            file.by_ref().take(length).read_to_end(&mut bytes)?;
            visit(&postcard::from_bytes(&bytes).map_err(io::Error::other)?)?;
        }
        Ok(())
    }
}
