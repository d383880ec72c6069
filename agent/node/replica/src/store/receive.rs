//! The replica's side of a round.
//!
//! Invariants: a commit is acknowledged once it is durable, and applied after that. A committed
//! round gives way only to a later round of its epoch, or to a later epoch of its lineage.

use super::replica::{self, Head, Replica};
use super::{Store, data::Reader, points, space::Space, stage::Stage};
use crate::blocks::{self, CHUNK, Hasher};
use crate::disk::{self, Context, ensure};
use crate::manifest::{Id, Mark};
use crate::wire::{Reply, Request, Summary, VERSION, VOLUMES_MAX, Wire, unexpected};
use crate::{Epoch, Position, Received};
use std::{io, time::Instant};

type Admit<'a> = &'a dyn Fn(&str, Epoch) -> Result<(), String>;

struct Member<'a> {
    replica: Replica<'a>,
    epoch: Epoch,
    /// Opened on demand, which an idle round never makes.
    stage: Option<Stage>,
}

struct Session<'a> {
    store: &'a Store,
    wire: Wire<'a>,
    admit: Admit<'a>,
    members: Vec<Member<'a>>,
    instant: Instant,
    /// The primary is not waiting for an answer.
    is_primary_sending: bool,
    has_tried_commit: bool,
    is_committed: bool,
}

pub(super) fn run<'a>(store: &'a Store, wire: Wire<'a>, admit: Admit<'a>) -> io::Result<Received> {
    let mut session = Session {
        store,
        wire,
        admit,
        members: Vec::new(),
        instant: Instant::now(),
        is_primary_sending: false,
        has_tried_commit: false,
        is_committed: false,
    };
    let mut result = match session.greet().and_then(|()| session.serve()) {
        Ok(true) => Ok(()),
        Ok(false) => Err(io::Error::other("the primary found no instant to commit")),
        Err(error) => {
            // If this fails too, the primary learns of it from its stream.
            drop(session.report(&error));
            if session.is_committed {
                Ok(())
            } else {
                Err(error)
            }
        }
    };
    let mut replicas = Vec::new();
    for Member {
        mut replica, stage, ..
    } in session.members
    {
        if let Some(stage) = stage {
            stage.close(&mut replica);
        }
        if session.has_tried_commit {
            result = result.and(replica.recover());
        }
        replicas.push(replica);
    }
    if result.is_ok() {
        points::after_round(&mut replicas, session.is_committed);
    }
    let volumes: Vec<_> = replicas
        .iter()
        .map(|replica| replica.name.clone())
        .collect();
    result.map(|()| Received {
        volumes,
        instant: session.instant,
    })
}

impl Session<'_> {
    fn greet(&mut self) -> io::Result<()> {
        let Request::Version(version) = self.wire.receive()? else {
            return Err(unexpected());
        };
        let problem = format!(
            "the primary speaks version {version} of replication, and the replica {VERSION}; upgrade the older node"
        );
        ensure(version == VERSION, &problem)?;
        let volumes = match self.wire.receive()? {
            Request::Hello(volumes) if volumes.len() <= VOLUMES_MAX => volumes,
            _ => return Err(unexpected()),
        };
        let admit = self.admit;
        let admit_all = || {
            volumes
                .iter()
                .try_for_each(|(name, epoch)| admit(name, *epoch))
                .map_err(io::Error::other)
        };
        admit_all()?;
        let store = self.store;
        let names: Vec<_> = volumes.iter().map(|(name, _)| name.as_str()).collect();
        let replicas = self.wire.during(|| store.lock_all(&names))?;
        // The lock's last holder may have promoted or removed the replica.
        admit_all()?;
        let members = replicas.into_iter().zip(&volumes);
        self.members = members
            .map(|(replica, (_, epoch))| Member {
                replica,
                epoch: *epoch,
                stage: None,
            })
            .collect();
        let summaries = self.wire.during(|| {
            let summaries: io::Result<_> = self.members.iter_mut().map(Member::begin).collect();
            let summaries = summaries?;
            let members = self.members.iter();
            points::before_round(
                &members
                    .map(|member| (&member.replica, member.epoch))
                    .collect::<Vec<_>>(),
            );
            Ok(summaries)
        })?;
        self.store
            .publish(self.members.iter().map(|member| &member.replica));
        self.instant = Instant::now();
        self.wire.send(&Reply::Hello(summaries), &[]).map(drop)
    }

    /// Returns whether the replicas have reached the round's instant.
    fn serve(&mut self) -> io::Result<bool> {
        loop {
            let request = self.wire.receive()?;
            self.is_primary_sending = matches!(request, Request::Change(..));
            let reply = match request {
                Request::Manifest {
                    volume,
                    have,
                    verify,
                } => self.send_manifest(volume, have, verify)?,
                Request::Done => {
                    if !self.is_committed {
                        self.check_idle()?;
                    }
                    return self.end(&Reply::Ok).map(|()| true);
                }
                _ if self.is_committed => return Err(unexpected()),
                Request::Change(volume, change) => {
                    let (stage, replica) =
                        member(&mut self.members, volume)?.open(&mut self.wire)?;
                    stage.change(replica, &change, self.wire.data())?;
                    // The primary may be waiting behind thousands of changes.
                    self.wire.keep_alive()?;
                    self.is_primary_sending = false;
                    continue;
                }
                Request::Hashes(volume, id) => self.send_hashes(volume, id)?,
                Request::Ping => Reply::Ok,
                Request::Freezing => {
                    self.instant = Instant::now();
                    Reply::Ok
                }
                Request::Commit { rounds, wall_nanos } => self.commit(&rounds, wall_nanos)?,
                Request::GiveUp => return self.end(&Reply::Ok).map(|()| false),
                Request::Version(_) | Request::Hello(_) => return Err(unexpected()),
            };
            self.wire.send(&reply, &[])?;
        }
    }

    fn end(&mut self, reply: &Reply) -> io::Result<()> {
        self.wire.send(reply, &[])?;
        self.wire.flush()
    }

    /// Sends an error as the answer to the primary's next question.
    fn report(&mut self, error: &io::Error) -> io::Result<()> {
        if self.wire.is_broken {
            return Ok(());
        }
        while self.is_primary_sending && matches!(self.wire.receive()?, Request::Change(..)) {}
        self.end(&Reply::Error(error.to_string()))
    }

    fn check_admitted(&self) -> io::Result<()> {
        let admit = |member: &Member| (self.admit)(&member.replica.name, member.epoch);
        self.members
            .iter()
            .try_for_each(admit)
            .map_err(io::Error::other)
    }

    fn check_idle(&self) -> io::Result<()> {
        self.members.iter().try_for_each(Member::check_unchanged)?;
        self.check_admitted()
    }

    fn send_manifest(&mut self, volume: u8, have: Mark, verify: bool) -> io::Result<Reply> {
        let member = member(&mut self.members, volume)?;
        let mut end = member.replica.head.committed;
        if !self.is_committed {
            let (stage, replica) = member.open(&mut self.wire)?;
            stage.audit(replica, verify || replica.status.is_damaged, &mut self.wire)?;
            end = stage.manifest.end;
        }
        let path = member.replica.manifest();
        let file = disk::open(&path)?;
        let mut checksum = [0; 8];
        blocks::read_padded(&file, &mut checksum, have.offset.saturating_sub(8).into())
            .on("read", &path)?;
        let start = if have.offset <= end.offset && checksum == have.checksum {
            have.offset
        } else {
            0
        };
        for offset in (start..end.offset).step_by(CHUNK) {
            let mut part = vec![0; CHUNK.min((end.offset - offset) as usize)];
            blocks::read_padded(&file, &mut part, offset.into()).on("read", &path)?;
            self.wire.send(&Reply::Data(offset.into()), &part)?;
        }
        Ok(Reply::Manifest {
            committed: member.replica.head.committed,
            end,
        })
    }

    fn send_hashes(&mut self, volume: u8, id: Id) -> io::Result<Reply> {
        let replica = &member(&mut self.members, volume)?.replica;
        let reader = Reader::open(&replica.file(id), &replica.journal(id))?;
        let hashed = reader.hash(Hasher::new(replica.head.lineage), &mut |chunk, hashes| {
            self.wire.send(&Reply::Data(chunk), hashes.as_flattened())?;
            self.wire.keep_alive()
        });
        hashed.map(|()| Reply::Ok).on("hash", &replica.file(id))
    }

    fn commit(&mut self, rounds: &[Option<u64>], wall_nanos: i64) -> io::Result<Reply> {
        ensure(
            rounds.len() == self.members.len(),
            "the commit names other volumes than its round",
        )?;
        let commit = disk::random()?;
        let mut heads = Vec::new();
        let mut growth = 0;
        for (member, round) in self.members.iter_mut().zip(rounds) {
            let Some(round) = *round else {
                member.check_unchanged()?;
                heads.push(None);
                continue;
            };
            ensure(round > member.round(), "the replica already has that round")?;
            let position = Some(Position {
                epoch: member.epoch,
                round,
                wall_nanos,
            });
            let (stage, replica) = member.open(&mut self.wire)?;
            growth += self.wire.during(|| stage.prepare(replica))?;
            self.wire.during(|| self.store.points.make_room(growth))?;
            Space::of(&replica.dir)?.with_reserve().require(growth)?;
            let serial = replica.head.serial + 1;
            let committed = stage.manifest.end;
            heads.push(Some(Head {
                position,
                serial,
                commit,
                committed,
                ..replica.head
            }));
        }
        self.check_admitted()?;
        self.has_tried_commit = true;
        let changed = self.members.iter_mut().zip(heads);
        let mut changed: Vec<_> = changed
            .filter_map(|(member, head)| Some((&mut member.replica, head?)))
            .collect();
        self.wire.during(|| replica::commit(&mut changed))?;
        self.is_committed = true;
        changed
            .into_iter()
            .for_each(|(replica, _)| replica.status.is_damaged = false);
        self.store
            .publish(self.members.iter().map(|member| &member.replica));
        let written = self.members.iter_mut().map(|member| {
            // The points are written after this reply, so they count for the next one.
            let points = std::mem::take(&mut member.replica.status.points_written);
            points + member.stage.as_ref().map_or(0, |stage| stage.written)
        });
        Ok(Reply::Committed(written.collect()))
    }
}

fn member<'m, 'a>(members: &'m mut [Member<'a>], number: u8) -> io::Result<&'m mut Member<'a>> {
    members.get_mut(usize::from(number)).ok_or_else(unexpected)
}

impl<'a> Member<'a> {
    /// Checks the primary's epoch, and creates the replica if there is none.
    fn begin(&mut self) -> io::Result<Summary> {
        let replica = &mut self.replica;
        let epoch = self.epoch;
        replica.recover()?;
        let refusal = match replica.head.position.map(|position| position.epoch) {
            Some(own) if own.volume != epoch.volume => {
                "belongs to another volume of that name; remove it first"
            }
            Some(own) if own.number > epoch.number => {
                "has a later epoch, so the sender is no longer its primary"
            }
            Some(own) if own.number == epoch.number && own != epoch => {
                "has another epoch of the same number; promote the copy that you want to keep"
            }
            _ => "",
        };
        ensure(
            refusal.is_empty(),
            &format!("the replica of volume {} {refusal}", replica.name),
        )?;
        if replica.head.serial == 0 || replica.head.lineage != epoch.volume {
            replica.reset(epoch.volume)?;
        }
        let Head {
            position,
            committed,
            ..
        } = replica.head;
        let has_staged = disk::size_of(&replica.manifest())? != Some(committed.offset.into())
            || disk::size_of(&replica.journals())?.is_some();
        Ok(Summary {
            position,
            committed,
            is_nearly_full: Space::of(&replica.dir)?.is_nearly_full(),
            is_settled: !has_staged && !replica.status.is_damaged && self.round() > 0,
        })
    }

    /// The committed round of the primary's epoch, or 0.
    fn round(&self) -> u64 {
        let position = self
            .replica
            .head
            .position
            .filter(|position| position.epoch == self.epoch);
        position.map_or(0, |position| position.round)
    }

    fn check_unchanged(&self) -> io::Result<()> {
        let is_same = self
            .stage
            .as_ref()
            .is_none_or(|stage| stage.manifest.end == self.replica.head.committed);
        ensure(
            is_same && self.round() > 0,
            "the primary ended a round without committing its changes",
        )
    }

    fn open(&mut self, wire: &mut Wire) -> io::Result<(&mut Stage, &mut Replica<'a>)> {
        let stage = match self.stage.take() {
            Some(stage) => stage,
            None => wire.during(|| Stage::open(&mut self.replica, true))?,
        };
        Ok((self.stage.insert(stage), &mut self.replica))
    }
}
