// SPDX-License-Identifier: Apache-2.0
//! Maps a time to an offset in a log, for `kubectl logs --since`. Logs have no timestamps, so their sizes are sampled.

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, SystemTime};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// Per log. For a time before the oldest sample, the whole log is returned.
const MAX_SAMPLES: usize = 4096;

/// For each log, the sizes that it had, each with a time at which it had been reached.
#[derive(Debug, Default)]
pub(crate) struct LogIndex(RefCell<HashMap<PathBuf, VecDeque<(SystemTime, u64)>>>);

impl LogIndex {
    /// Samples the files of a directory until the lab stops.
    pub(crate) fn start(directory: PathBuf) -> Rc<Self> {
        let index = Rc::new(Self::default());
        let sampled = index.clone();
        tokio::task::spawn_local(async move {
            loop {
                for file in std::fs::read_dir(&directory)
                    .into_iter()
                    .flatten()
                    .flatten()
                {
                    if let Ok(metadata) = file.metadata() {
                        sampled.record(file.path(), metadata.len(), SystemTime::now());
                    }
                }
                tokio::time::sleep(SAMPLE_INTERVAL).await;
            }
        });
        index
    }

    fn record(&self, log: PathBuf, size: u64, now: SystemTime) {
        let mut logs = self.0.borrow_mut();
        let samples = logs.entry(log).or_default();
        match samples.back() {
            Some((_, last)) if *last == size => return,
            Some((_, last)) if *last > size => samples.clear(),
            _ if samples.len() == MAX_SAMPLES => drop(samples.pop_front()),
            _ => {}
        }
        samples.push_back((now, size));
    }

    /// An offset before everything that was written since `time`. Slightly older output may follow it too.
    pub(super) fn offset(&self, log: &Path, time: SystemTime) -> u64 {
        let logs = self.0.borrow();
        let mut samples = logs.get(log).into_iter().flatten();
        let earlier = samples.rfind(|(sampled, _)| *sampled <= time);
        earlier.map_or(0, |(_, size)| *size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_offset_is_the_last_size_before_the_time() {
        let (index, log) = (LogIndex::default(), Path::new("a.log"));
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        for (seconds, size) in [(10, 5), (20, 5), (30, 9)] {
            index.record(log.to_owned(), size, at(seconds));
        }
        let offsets = || [9, 29, 30].map(|seconds| index.offset(log, at(seconds)));
        assert_eq!(offsets(), [0, 5, 9]);
        // The log was truncated.
        index.record(log.to_owned(), 2, at(40));
        assert_eq!(offsets(), [0, 0, 0]);
    }
}
