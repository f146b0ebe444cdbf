// SPDX-License-Identifier: Apache-2.0
//! Finds the network namespaces of pods by scanning `/proc`, for pods without a checkpoint.
//!
//! A container may create further namespaces, so each candidate must still pass [`super::netns_check`].

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use capture::Netns;

/// A namespace that a pod's process is in.
#[derive(Debug, Clone)]
pub(crate) struct NetnsCandidate {
    pub netns: Netns,
    /// Its path under `/proc`, valid as long as its oldest process runs.
    pub path: PathBuf,
    /// The start time of that process, in clock ticks since boot.
    start_time: u64,
}

/// Returns the distinct namespaces of each pod's processes, oldest process first. Skips processes that exit during the
/// scan.
///
/// # Errors
/// The list of processes cannot be read.
pub(crate) fn find_pod_netns(
    proc: &Path,
    uids: &BTreeSet<String>,
) -> io::Result<BTreeMap<String, Vec<NetnsCandidate>>> {
    let mut found: BTreeMap<String, Vec<NetnsCandidate>> = BTreeMap::new();
    for process in capture::processes::of_pods(proc)? {
        if uids.contains(&process.pod_uid)
            && let Some(candidate) = read_candidate(&proc.join(process.pid.to_string()))
        {
            add(found.entry(process.pod_uid).or_default(), candidate);
        }
    }
    for candidates in found.values_mut() {
        candidates.sort_by_key(|candidate| candidate.start_time);
    }
    Ok(found)
}

fn read_candidate(dir: &Path) -> Option<NetnsCandidate> {
    let path = dir.join("ns/net");
    let start_time = parse_start_time(&std::fs::read_to_string(dir.join("stat")).ok()?)?;
    let netns = Netns::open(&path).ok()?;
    Some(NetnsCandidate {
        netns,
        path,
        start_time,
    })
}

/// Adds a candidate. Keeps only the oldest process per namespace.
fn add(candidates: &mut Vec<NetnsCandidate>, new: NetnsCandidate) {
    let same = candidates.iter_mut().find(|old| old.netns == new.netns);
    match same {
        Some(old) if new.start_time < old.start_time => *old = new,
        Some(_) => {}
        None => candidates.push(new),
    }
}

/// Field 22 of `/proc/<pid>/stat`. Field 2 is a name in parentheses that may contain any character.
fn parse_start_time(stat: &str) -> Option<u64> {
    let (_, rest) = stat.rsplit_once(')')?;
    rest.split_whitespace().nth(19)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const UID: &str = "11111111-2222-3333-4444-555555555555";

    #[test]
    fn start_time_is_parsed_despite_parentheses_in_the_name() {
        let stat = "7 (a) b (c) S 1 7 7 0 -1 4194560 1 2 3 4 5 6 7 8 20 0 1 0 4711 9 9\n";
        assert_eq!(parse_start_time(stat), Some(4711));
        for text in [
            "",
            "7 (a",
            "7 (a) S",
            "7 (a) S 1 7 7 0 -1 4 1 2 3 4 5 6 7 8 20 0 1 0 x",
        ] {
            assert_eq!(parse_start_time(text), None, "{text}");
        }
    }

    #[test]
    fn scan_returns_the_oldest_process_of_the_pod() {
        let dir = tempfile::tempdir().unwrap();
        let make = |pid: &str, cgroup: &str, start_time: u64| {
            let process = dir.path().join(pid);
            std::fs::create_dir_all(process.join("ns")).unwrap();
            std::fs::write(process.join("cgroup"), cgroup).unwrap();
            let stat =
                format!("{pid} (x) S 1 7 7 0 -1 4 1 2 3 4 5 6 7 8 20 0 1 0 {start_time} 9\n");
            std::fs::write(process.join("stat"), stat).unwrap();
            std::os::unix::fs::symlink("/proc/thread-self/ns/net", process.join("ns/net")).unwrap();
        };
        make("20", &format!("0::/kubepods/pod{UID}/a\n"), 9);
        make("21", &format!("0::/kubepods/pod{UID}/b\n"), 5);
        make("22", "0::/kubepods/podother/a\n", 1);
        make("self", &format!("0::/kubepods/pod{UID}/b\n"), 1);
        let found = find_pod_netns(dir.path(), &[UID.to_owned()].into()).unwrap();
        assert_eq!(found.keys().collect::<Vec<_>>(), [UID]);
        let [only] = &found[UID][..] else {
            panic!("{found:?}")
        };
        assert_eq!(only.path, dir.path().join("21/ns/net"));
        assert_eq!(only.netns, Netns::current().unwrap());
    }
}
