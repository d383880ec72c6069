//! Moves the points of retired replicas from one node to another, as their directories.

use super::RETIRED_DIR;
use super::catalog::{self, Chain, POINT_FILE};
use crate::disk::{self, ensure};
use crate::store::Store;
use std::io;
use std::path::{Path, PathBuf};

impl Store {
    /// Calls `send` with the directory of each of the volume's retired replicas that has points.
    ///
    /// # Errors
    /// The node still has the replica, or a point has been deleted meanwhile.
    pub fn send_retired(
        &self,
        volume: &str,
        send: &mut dyn FnMut(&Path) -> io::Result<()>,
    ) -> io::Result<()> {
        ensure(
            !self.list().contains_key(volume),
            "its replica has yet to be released",
        )?;
        let list = || -> io::Result<Vec<(PathBuf, Vec<String>)>> {
            let chains = self.points.lock().chains()?.into_iter();
            let own = chains.filter(|chain| {
                chain.volume == volume && chain.is_retired && !chain.points.is_empty()
            });
            let with_names = own.map(|chain| {
                let names = chain
                    .points
                    .iter()
                    .map(|point| point.stored.label.name.clone());
                (chain.dir.clone(), names.collect())
            });
            Ok(with_names.collect())
        };
        let before = list()?;
        for (dir, _) in &before {
            send(dir)?;
        }
        ensure(list()? == before, "its points have changed meanwhile")
    }

    /// Takes over the durable copy `dir` of another node's retired replica, unless it has done so.
    pub fn adopt_retired(&self, volume: &str, name: &str, dir: &Path) -> io::Result<()> {
        ensure(
            name.bytes().all(|byte| byte.is_ascii_hexdigit()) && !name.is_empty(),
            "the replica has an invalid name",
        )?;
        let parent = self.root.join(RETIRED_DIR).join(volume);
        let mut points = self.points.lock();
        if catalog::names_in(&parent)?
            .iter()
            .any(|known| known == name)
        {
            return Ok(());
        }
        if let Some(mut last) = Chain::read(volume, dir.to_owned(), true)?.points.pop() {
            last.stored.made = last.stored.made.on_this_node();
            disk::save(&last.dir.join(POINT_FILE), &last.stored)?;
        }
        disk::create_dir(&parent)?;
        points.state.generation += 1;
        disk::rename(dir, &parent.join(name))?;
        disk::sync(&parent)?;
        points.count();
        Ok(())
    }
}
