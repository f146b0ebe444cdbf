// SPDX-License-Identifier: Apache-2.0
//! The names that the node's DNS servers have resolved for one pod, by address. They decide which ServiceEntry allows a
//! connection, and name its destination.
//!
//! During a hot restart, one process may answer a query and the other get the connection. So the table is a memory file that
//! is handed over with the pod's listeners. It is set-associative, and a set takes memory only once it is written.
//!
//! An entry has no TTL, because applications keep addresses for as long as they like. It stays until its slot is needed.
//! A name that a ServiceEntry lists gives its slot only to another such name.

use std::cmp::Reverse;
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, UNIX_EPOCH};

use nix::sys::memfd::{MFdFlags, memfd_create};
use parking_lot::Mutex;
use tracing::warn;

/// The file's name in a handover. Another layout needs another name.
pub(crate) const FILE_NAME: &str = "resolved-names-1";

const SETS: u64 = 64;
const SLOTS_PER_SET: usize = 16;
/// The address, two times in nanoseconds, and the name followed by zeros.
const SLOT_BYTES: usize = 16 + 2 * 8 + 256;
const SET_BYTES: usize = SLOTS_PER_SET * SLOT_BYTES;

/// The table holds no more.
const MAX_ADDRESSES_PER_ANSWER: usize = SETS as usize * SLOTS_PER_SET;
/// For this long after its address was in use, a name outlasts those that are only resolved. Open connections renew it.
const IN_USE: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct ResolvedNames(Mutex<Option<File>>);

impl ResolvedNames {
    /// Continues the table of the previous process.
    pub(crate) fn inherit(&self, file: OwnedFd) {
        *self.0.lock() = Some(file.into());
    }

    /// The table for the next process. It is created if need be, because the pod may resolve its first name while both run.
    pub(crate) fn export(&self) -> io::Result<File> {
        created(&mut self.0.lock())?.try_clone()
    }

    /// `is_listed` is asked when a slot is needed, so an entry also protects the names that were resolved before it existed.
    pub(crate) fn record(
        &self,
        name: &str,
        addresses: &[IpAddr],
        is_listed: impl Fn(&str) -> bool,
    ) {
        let mut file = self.0.lock();
        let mut addresses = addresses.iter().take(MAX_ADDRESSES_PER_ANSWER);
        let written = addresses
            .try_for_each(|address| insert(created(&mut file)?, *address, name, &is_listed));
        if let Err(error) = written {
            warn!(name, %error, "cannot store a resolved name, so no ServiceEntry allows its addresses");
        }
    }

    /// The names of an address. The one that was resolved last is first.
    pub(crate) fn of(&self, address: IpAddr) -> Vec<String> {
        self.look_up(address, |_| Ok(()))
    }

    /// Like [`Self::of`], for an address to which the pod has a connection.
    pub(crate) fn of_used(&self, address: IpAddr) -> Vec<String> {
        self.look_up(address, |set| set.mark_used(address, now() + IN_USE))
    }

    /// The addresses of a name. It reads the whole table.
    pub(crate) fn addresses_of(&self, name: &str) -> Vec<IpAddr> {
        let Some(file) = &*self.0.lock() else {
            return Vec::new();
        };
        let mut addresses = Vec::new();
        for set in (0..SETS).flat_map(|index| Set::at(file, index)) {
            let named = set.slots().filter(|(_, slot)| slot.name == name.as_bytes());
            addresses.extend(named.map(|(_, slot)| slot.address.to_canonical()));
        }
        addresses
    }

    fn look_up(&self, address: IpAddr, update: impl Fn(&Set<'_>) -> io::Result<()>) -> Vec<String> {
        let Some(file) = &*self.0.lock() else {
            return Vec::new();
        };
        let names = Set::read(file, address).and_then(|set| {
            update(&set)?;
            Ok(set.names(address))
        });
        names.unwrap_or_else(|error| {
            warn!(%address, %error, "cannot read the resolved names");
            Vec::new()
        })
    }
}

fn created(file: &mut Option<File>) -> io::Result<&File> {
    match file {
        Some(file) => Ok(file),
        None => Ok(file.insert(memfd_create(FILE_NAME, MFdFlags::MFD_CLOEXEC)?.into())),
    }
}

fn now() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Replaces the same pair, or else the unlisted name that has been idle longest. In a set of listed names, only a listed name gets a slot.
fn insert(
    file: &File,
    address: IpAddr,
    name: &str,
    is_listed: impl Fn(&str) -> bool,
) -> io::Result<()> {
    let set = Set::read(file, address)?;
    let mut new = Slot {
        address: key(address),
        resolved_at: now(),
        used_until: Duration::ZERO,
        name: name.as_bytes(),
    };
    let mut slots = Vec::from_iter(set.slots());
    let same = slots
        .iter()
        .find(|(_, slot)| slot.address == new.address && slot.name == new.name);
    if let Some((index, old)) = same {
        new.used_until = old.used_until;
        return set.write(*index, &new);
    }

    slots.sort_by_key(|(_, slot)| slot.resolved_at.max(slot.used_until));
    let is_unlisted =
        |slot: &Slot<'_>| slot.name.is_empty() || !is_listed(&String::from_utf8_lossy(slot.name));
    let replaced = slots.iter().find(|(_, slot)| is_unlisted(slot));
    match replaced.or_else(|| slots.first().filter(|_| is_listed(name))) {
        Some((index, _)) => set.write(*index, &new),
        None => Ok(()),
    }
}

fn key(address: IpAddr) -> Ipv6Addr {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    }
}

/// An unused one is all zeros.
#[derive(Clone, Copy)]
struct Slot<'a> {
    address: Ipv6Addr,
    /// Since the Unix epoch.
    resolved_at: Duration,
    used_until: Duration,
    name: &'a [u8],
}

/// A copy of the slots that can hold an address.
struct Set<'f> {
    file: &'f File,
    offset: u64,
    bytes: [u8; SET_BYTES],
}

impl<'f> Set<'f> {
    fn read(file: &'f File, address: IpAddr) -> io::Result<Self> {
        Self::at(
            file,
            xxhash_rust::xxh64::xxh64(&key(address).octets(), 0) % SETS,
        )
    }

    fn at(file: &'f File, index: u64) -> io::Result<Self> {
        let mut set = Self {
            file,
            offset: index * SET_BYTES as u64,
            bytes: [0; SET_BYTES],
        };
        // A read from memory is short only at the end of the file, and the slots after that are unused.
        let _length = file.read_at(&mut set.bytes, set.offset)?;
        Ok(set)
    }

    fn slots(&self) -> impl Iterator<Item = (usize, Slot<'_>)> {
        let slots = self.bytes.chunks(SLOT_BYTES).filter_map(|bytes| {
            let (address, rest) = bytes.split_first_chunk::<16>()?;
            let (resolved_at, rest) = rest.split_first_chunk::<8>()?;
            let (used_until, name) = rest.split_first_chunk::<8>()?;
            Some(Slot {
                address: Ipv6Addr::from(*address),
                resolved_at: Duration::from_nanos(u64::from_le_bytes(*resolved_at)),
                used_until: Duration::from_nanos(u64::from_le_bytes(*used_until)),
                name: name.split(|byte| *byte == 0).next()?,
            })
        });
        slots.enumerate()
    }

    fn slots_of(&self, address: IpAddr) -> impl Iterator<Item = (usize, Slot<'_>)> {
        self.slots()
            .filter(move |(_, slot)| slot.address == key(address) && !slot.name.is_empty())
    }

    fn names(&self, address: IpAddr) -> Vec<String> {
        let mut slots = Vec::from_iter(self.slots_of(address).map(|(_, slot)| slot));
        slots.sort_by_key(|slot| Reverse(slot.resolved_at));
        let names = slots.iter().map(|slot| String::from_utf8_lossy(slot.name));
        names.map(String::from).collect()
    }

    fn mark_used(&self, address: IpAddr, used_until: Duration) -> io::Result<()> {
        self.slots_of(address)
            .try_for_each(|(index, slot)| self.write(index, &Slot { used_until, ..slot }))
    }

    fn write(&self, index: usize, slot: &Slot<'_>) -> io::Result<()> {
        let nanoseconds = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let mut bytes = [
            &slot.address.octets()[..],
            &nanoseconds(slot.resolved_at).to_le_bytes(),
            &nanoseconds(slot.used_until).to_le_bytes(),
            slot.name,
        ]
        .concat();
        bytes.resize(SLOT_BYTES, 0);
        self.file
            .write_all_at(&bytes, self.offset + (index * SLOT_BYTES) as u64)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn address(number: u32) -> IpAddr {
        Ipv4Addr::from(0x0a00_0000 + number).into()
    }

    fn is_listed(name: &str) -> bool {
        name.ends_with(".listed")
    }

    #[test]
    fn a_listed_name_outlasts_any_number_of_others_at_its_address() {
        let names = ResolvedNames::default();
        names.record("api.listed", &[address(1)], is_listed);
        for number in 0..100 {
            names.record(&format!("{number}.example"), &[address(1)], is_listed);
            assert_eq!(names.of_used(address(1))[0], format!("{number}.example"));
        }
        assert_eq!(names.addresses_of("api.listed"), [address(1)]);
    }

    #[test]
    fn only_a_listed_name_replaces_a_listed_name() {
        let names = ResolvedNames::default();
        for number in 0..=SLOTS_PER_SET {
            names.record(&format!("{number}.listed"), &[address(1)], is_listed);
        }
        names.record("other.example", &[address(1)], is_listed);

        let expected = (1..=SLOTS_PER_SET)
            .rev()
            .map(|number| format!("{number}.listed"));
        assert_eq!(names.of(address(1)), Vec::from_iter(expected));
    }

    #[test]
    fn every_address_of_a_long_answer_counts() {
        let names = ResolvedNames::default();
        names.record(
            "api.listed",
            &Vec::from_iter((0..300).map(address)),
            is_listed,
        );
        assert_eq!(names.addresses_of("api.listed").len(), 300);
    }

    #[test]
    fn an_address_has_only_the_names_that_were_resolved_to_it() {
        let names = ResolvedNames::default();
        let longest = "x".repeat(253);
        names.record("a.example", &[address(1), address(2)], is_listed);
        names.record(&longest, &[address(2)], is_listed);
        names.record("a.example", &[address(1)], is_listed);

        let mut shared = names.of(address(2));
        shared.sort();
        assert_eq!(shared, ["a.example", &longest]);
        assert_eq!(names.of(address(1)), ["a.example"]);
        assert_eq!(names.of(address(3)), [""; 0]);
        assert_eq!(names.of(Ipv6Addr::UNSPECIFIED.into()), [""; 0]);
    }

    #[test]
    fn a_connection_has_the_name_that_was_resolved_last() {
        let names = ResolvedNames::default();
        for name in ["a.example", "b.example", "a.example"] {
            names.record(name, &[address(1)], is_listed);
            assert_eq!(names.of_used(address(1))[0], name);
        }
    }

    #[test]
    fn a_name_in_use_outlasts_any_number_of_others() {
        let names = ResolvedNames::default();
        names.record("used.example", &[address(0)], is_listed);
        names.of_used(address(0));
        for number in 1..10_000 {
            names.record("other.example", &[address(number)], is_listed);
        }

        assert_eq!(names.of(address(0)), ["used.example"]);
        let size = names.export().unwrap().metadata().unwrap().len();
        assert!(size <= SETS * SET_BYTES as u64, "{size}");
    }

    #[test]
    fn both_processes_of_a_handover_see_the_names_of_the_other() {
        let old = ResolvedNames::default();
        let new = ResolvedNames::default();
        new.inherit(old.export().unwrap().into());

        old.record("old.example", &[address(1)], is_listed);
        new.record("new.example", &[address(2)], is_listed);
        assert_eq!(new.of(address(1)), ["old.example"]);
        assert_eq!(old.of(address(2)), ["new.example"]);
    }
}
