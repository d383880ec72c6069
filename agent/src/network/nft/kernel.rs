//! Reads and writes nftables rulesets in the kernel.

use super::encode::{
    GET_CHAIN, GET_SET, Stale, add, content, exchange, fingerprint, message, remove, replace,
};
use super::{Ruleset, TABLE};
use crate::error::{Error, Result};
use crate::network::netlink::{Attributes, Conversation, Message, attribute};
use std::collections::{BTreeMap, BTreeSet};

const ANY_FAMILY: u8 = 0;

/// nf_tables of the network namespace in which it was opened.
pub(in crate::network) struct Firewall(Conversation);

/// A ruleset, encoded once for many namespaces.
#[derive(Debug)]
pub(in crate::network) struct Prepared {
    pub(in crate::network) table: String,
    marker: String,
    chains: BTreeSet<String>,
    content: Vec<Message>,
}

impl Prepared {
    pub(in crate::network) fn new(table: &str, ruleset: &Ruleset) -> Self {
        Self::marked(table, fingerprint(ruleset), ruleset)
    }

    /// Prepares a ruleset with a wrong rule count, to simulate a kernel that counts differently.
    #[cfg(test)]
    pub(in crate::network) fn miscounted(table: &str, ruleset: &Ruleset) -> Self {
        Self::marked(table, counted(&fingerprint(ruleset), u32::MAX), ruleset)
    }

    fn marked(table: &str, marker: String, ruleset: &Ruleset) -> Self {
        let chains = ruleset.chains.iter().map(|chain| chain.name.clone());
        Self {
            table: table.to_owned(),
            chains: chains.chain([marker.clone()]).collect(),
            content: content(table, &marker, ruleset),
            marker,
        }
    }
}

/// The skep tables that exist in a namespace.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::network) struct Present(BTreeMap<String, FoundTable>);

#[derive(Debug, Default, PartialEq, Eq)]
struct FoundTable {
    /// The chain names, including the marker that identifies the table's content.
    chains: BTreeSet<String>,
    /// The total number of rules in the chains and jumps to them.
    uses: u32,
}

impl Present {
    pub(in crate::network) fn has(&self, prepared: &Prepared) -> bool {
        self.is(&prepared.table, &prepared.marker)
    }

    fn is(&self, table: &str, marker: &str) -> bool {
        let found = self.0.get(table);
        found.is_some_and(|found| found.chains.contains(&counted(marker, found.uses)))
    }

    /// Returns whether the table has this ruleset's marker, even if its rules have since changed.
    fn had(&self, prepared: &Prepared) -> bool {
        let found = self.0.get(&prepared.table);
        found.is_some_and(|found| found.chains.contains(&prepared.marker))
    }

    /// Names of the tables.
    pub(in crate::network) fn tables(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }
}

impl Firewall {
    pub(in crate::network) fn open() -> Result<Self> {
        Conversation::open_netfilter().map(Self)
    }

    /// Sets skep's main table to this ruleset. Does nothing if it already matches.
    pub(in crate::network) fn apply(&mut self, ruleset: &Ruleset) -> Result<()> {
        self.apply_to(TABLE, ruleset)
    }

    /// Sets the named skep table to this ruleset. Does nothing if it already matches.
    pub(in crate::network) fn apply_to(&mut self, table: &str, ruleset: &Ruleset) -> Result<()> {
        let present = self.present()?;
        if present.is(table, &fingerprint(ruleset)) {
            return Ok(());
        }
        self.change(&present, &Prepared::new(table, ruleset))
    }

    /// Lists skep's tables in the kernel.
    pub(in crate::network) fn present(&mut self) -> Result<Present> {
        let mut present = Present::default();
        for chain in chains(&mut self.0)? {
            if is_ours(&chain.table) {
                let table = present.0.entry(chain.table).or_default();
                table.chains.insert(chain.name);
                table.uses = table.uses.wrapping_add(chain.uses);
            }
        }
        Ok(present)
    }

    /// Writes a prepared table. `present` is the kernel's current state.
    pub(in crate::network) fn change(
        &mut self,
        present: &Present,
        prepared: &Prepared,
    ) -> Result<()> {
        self.write(present, prepared)?;
        match present.had(prepared) {
            true => self.heed_count(prepared),
            false => Ok(()),
        }
    }

    /// Adds a marker with the kernel's rule count to a table that was just rewritten, if that count
    /// differs from skep's. Otherwise every scan would rewrite the table.
    fn heed_count(&mut self, prepared: &Prepared) -> Result<()> {
        let present = self.present()?;
        if present.has(prepared) {
            return Ok(());
        }
        let found = present.0.get(&prepared.table);
        let marker = counted(&prepared.marker, found.map_or(0, |found| found.uses));
        let marker = content(&prepared.table, &marker, &Ruleset::default());
        self.commit(&add(&marker))
    }

    fn write(&mut self, present: &Present, prepared: &Prepared) -> Result<()> {
        let (name, content) = (&prepared.table, &prepared.content);
        if let Some(FoundTable { chains, .. }) = present.0.get(name) {
            let stale = Stale {
                chains: chains.difference(&prepared.chains).cloned().collect(),
                maps: self.stale_maps(name, chains, prepared)?,
            };
            if self.0.send(&exchange(name, &stale, content))?.is_empty() {
                return Ok(());
            }
            // Another skep version may use the same chain names on other hooks, so replace the
            // table.
        }
        self.commit(&replace(name, content))
    }

    /// Returns the maps that neither the new nor the previous content uses. Packets in flight may
    /// still use the previous content's maps.
    fn stale_maps(
        &mut self,
        table: &str,
        chains: &BTreeSet<String>,
        prepared: &Prepared,
    ) -> Result<Vec<String>> {
        let request = message(GET_SET, 0, ANY_FAMILY, Attributes::default());
        let mut maps = self.0.dump_of(&request, |_, payload, _| {
            let attributes = payload.get(4..)?;
            let is_here = text(attribute(attributes, 1)?) == table;
            is_here.then_some(text(attribute(attributes, 2)?))
        })?;
        maps.retain(|map| {
            let mut used = chains.iter().chain([&prepared.marker]);
            !used.any(|marker| map.starts_with(marker))
        });
        Ok(maps)
    }

    /// Deletes a table. A missing table is not an error.
    pub(in crate::network) fn remove(&mut self, table: &str) -> Result<()> {
        self.commit(&remove(table))
    }

    /// Returns the raw chain dump, including the handles, which change when a table is replaced.
    #[cfg(test)]
    pub(in crate::network) fn raw(&mut self) -> Result<Vec<Vec<u8>>> {
        let request = message(GET_CHAIN, 0, ANY_FAMILY, Attributes::default());
        let answers = self.0.dump(&request)?;
        Ok(answers.into_iter().map(|(_, payload)| payload).collect())
    }

    /// Takes all rules out of a table, and leaves its chains.
    #[cfg(test)]
    pub(in crate::network) fn empty(&mut self, table: &str) -> Result<()> {
        self.commit(&exchange(table, &Stale::default(), &[]))
    }

    fn commit(&mut self, batch: &[Message]) -> Result<()> {
        let refusals = self.0.send(batch)?;
        let Some(refusal) = refusals.first() else {
            return Ok(());
        };
        Err(Error::internal(format!(
            "nf_tables refused message {} of {}: {}; the kernel needs nf_tables with nat, masq, ct, fib_inet, reject_inet and numgen (modules nft_*)",
            refusal.message,
            batch.len(),
            refusal.text()
        )))
    }
}

/// Returns the table and name of each foreign forward chain with a DROP policy, such as dockerd
/// leaves behind. These chains drop the packets that skep forwards.
pub(in crate::network) fn has_drop_policy(firewall: &mut Firewall) -> Result<Vec<String>> {
    Ok(chains(&mut firewall.0)?
        .into_iter()
        .filter(|chain| chain.drops_forwarded && !is_ours(&chain.table))
        .map(|chain| format!("{} {}", chain.table, chain.name))
        .collect())
}

/// Returns the marker with its rule count replaced by `uses`.
fn counted(marker: &str, uses: u32) -> String {
    let content = marker
        .rsplit_once('-')
        .map_or(marker, |(content, _)| content);
    format!("{content}-{uses}")
}

fn is_ours(table: &str) -> bool {
    let rest = table.strip_prefix(TABLE);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
}

struct FoundChain {
    table: String,
    name: String,
    /// The number of rules in the chain and jumps to it.
    uses: u32,
    drops_forwarded: bool,
}

fn chains(conversation: &mut Conversation) -> Result<Vec<FoundChain>> {
    let request = message(GET_CHAIN, 0, ANY_FAMILY, Attributes::default());
    let answers = conversation.dump(&request)?;
    Ok(answers
        .iter()
        .filter_map(|(_, payload)| found_chain(payload.get(4..)?))
        .collect())
}

fn found_chain(attributes: &[u8]) -> Option<FoundChain> {
    const HOOK_FORWARD: u32 = 2;
    const POLICY_DROP: u32 = 0;
    let hook = attribute(attributes, 4)
        .and_then(|hook| attribute(hook, 1))
        .and_then(big_endian);
    let policy = attribute(attributes, 5).and_then(big_endian);
    Some(FoundChain {
        table: text(attribute(attributes, 1)?),
        name: text(attribute(attributes, 3)?),
        uses: attribute(attributes, 6)
            .and_then(big_endian)
            .unwrap_or_default(),
        drops_forwarded: hook == Some(HOOK_FORWARD) && policy == Some(POLICY_DROP),
    })
}

fn big_endian(value: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(value.try_into().ok()?))
}

fn text(value: &[u8]) -> String {
    let end = value.iter().position(|byte| *byte == 0);
    String::from_utf8_lossy(value.get(..end.unwrap_or(value.len())).unwrap_or_default())
        .into_owned()
}
