//! An owner's bad days with data. A till writes numbered sales, and a ledger outside records them.

mod backups;
mod contents;
mod disks;
mod edits;
mod homes;
mod identity;
mod life;
mod nights;
mod own_files;
mod points;
mod restores;
mod rollbacks;
mod schedule;
mod swarm_services;
mod takeover;
mod timeline;

use skep_tests::shop::{Migration, PATIENCE, Place, Shop, printed_command, text};
use skep_tests::{Background, within};
use std::fs;
