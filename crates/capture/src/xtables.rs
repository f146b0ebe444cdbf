// SPDX-License-Identifier: Apache-2.0
//! Reads and replaces a table of legacy iptables (x_tables) in the calling thread's network namespace.
//!
//! The kernel exchanges whole tables through socket options. The layouts are those of `linux/netfilter_ipv4/ip_tables.h`;
//! IPv6 differs only inside the entries, which this module does not interpret.

use std::io;
use std::os::fd::AsRawFd as _;

use socket2::{Domain, Socket, Type};

const GET_INFO: libc::c_int = 64;
const GET_ENTRIES: libc::c_int = 65;
const SET_REPLACE: libc::c_int = 64;
/// `XT_TABLE_MAXNAMELEN`.
const NAME_LEN: usize = 32;
/// Size of `struct ipt_getinfo`: the name and 13 words.
const INFO_LEN: usize = NAME_LEN + 13 * 4;
/// Offset of the entries in `struct ipt_get_entries`.
const ENTRIES_OFFSET: usize = NAME_LEN + 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    V4,
    V6,
}

/// The rules of one table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    /// A bit for each built-in chain that the table has.
    pub valid_hooks: u32,
    /// Offset of each built-in chain's first entry.
    pub hook_entry: [u32; 5],
    /// Offset of each built-in chain's policy.
    pub underflow: [u32; 5],
    pub count: u32,
    pub entries: Vec<u8>,
}

/// The tables that are in use. Reading any other would create it.
///
/// # Errors
/// The list exists and cannot be read.
pub fn names(version: Version) -> io::Result<Vec<String>> {
    let path = match version {
        Version::V4 => "/proc/thread-self/net/ip_tables_names",
        Version::V6 => "/proc/thread-self/net/ip6_tables_names",
    };
    match std::fs::read_to_string(path) {
        Ok(text) => Ok(text.lines().map(str::to_owned).collect()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// # Errors
/// The kernel's error; `EAGAIN` if the table changes concurrently.
pub fn read(version: Version, name: &str) -> io::Result<Table> {
    let (socket, level) = open(version)?;
    let get = |option, buffer: &mut [u8]| {
        let mut length = buffer.len() as libc::socklen_t;
        let (fd, start) = (socket.as_raw_fd(), buffer.as_mut_ptr().cast());
        // SAFETY: the kernel writes at most `length` bytes, which is the size of the buffer.
        #[allow(unsafe_code, reason = "no library wraps these socket options")]
        let result = unsafe { libc::getsockopt(fd, level, option, start, &raw mut length) };
        nix::Error::result(result)
    };
    let mut info = padded_name(name);
    info.resize(INFO_LEN, 0);
    get(GET_INFO, &mut info)?;
    let word = |index: usize| u32::from_ne_bytes(info[NAME_LEN..].as_chunks().0[index]);
    let mut entries = padded_name(name);
    entries.extend(word(12).to_ne_bytes());
    entries.resize(ENTRIES_OFFSET + word(12) as usize, 0);
    get(GET_ENTRIES, &mut entries)?;
    Ok(Table {
        valid_hooks: word(0),
        hook_entry: std::array::from_fn(|hook| word(1 + hook)),
        underflow: std::array::from_fn(|hook| word(6 + hook)),
        count: word(11),
        entries: entries.split_off(ENTRIES_OFFSET),
    })
}

/// Replaces `old` with `new` atomically. The counters of all rules restart at zero.
///
/// # Errors
/// The kernel's error; `EAGAIN` if the table no longer has as many entries as `old`.
pub fn replace(version: Version, name: &str, old: &Table, new: &Table) -> io::Result<()> {
    let (socket, level) = open(version)?;
    let mut counters = vec![[0_u64; 2]; old.count as usize];
    let words = [new.valid_hooks, new.count, new.entries.len() as u32]
        .into_iter()
        .chain(new.hook_entry)
        .chain(new.underflow)
        .chain([old.count]);
    let mut request = padded_name(name);
    request.extend(words.flat_map(u32::to_ne_bytes));
    request.extend(counters.as_mut_ptr().expose_provenance().to_ne_bytes());
    request.extend(&new.entries);
    let (fd, start) = (socket.as_raw_fd(), request.as_ptr().cast());
    // SAFETY: the kernel reads the request, and writes `old.count` counters to the buffer that it names, which has that size.
    #[allow(unsafe_code, reason = "no library wraps these socket options")]
    let result = unsafe { libc::setsockopt(fd, level, SET_REPLACE, start, request.len() as _) };
    nix::Error::result(result)?;
    Ok(())
}

fn open(version: Version) -> io::Result<(Socket, libc::c_int)> {
    let (domain, level) = match version {
        Version::V4 => (Domain::IPV4, libc::SOL_IP),
        Version::V6 => (Domain::IPV6, libc::SOL_IPV6),
    };
    Ok((Socket::new(domain, Type::DGRAM, None)?, level))
}

fn padded_name(name: &str) -> Vec<u8> {
    let mut bytes = name.as_bytes().to_vec();
    bytes.resize(NAME_LEN, 0);
    bytes
}
