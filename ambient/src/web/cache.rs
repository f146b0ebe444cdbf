// SPDX-License-Identifier: Apache-2.0
//! A cache for one slow result, which it refreshes in the background.

use std::sync::{Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// A value that has been due for this long is not served: nobody has asked for a while.
const MAX_OVERDUE: Duration = Duration::from_secs(20);

pub(super) struct Cached<T>(Mutex<State<T>>);

struct State<T> {
    latest: Option<(Instant, T)>,
    refresh: Option<JoinHandle<(Instant, T)>>,
}

impl<T> Default for Cached<T> {
    fn default() -> Self {
        Self(Mutex::new(State {
            latest: None,
            refresh: None,
        }))
    }
}

impl<T: Clone + Send + 'static> Cached<T> {
    /// Returns the latest value, and waits only for the first and after a pause. If it is older than `max_age`, a thread calls `read`
    /// with it. Only one read runs at a time.
    pub(super) fn get(
        &self,
        max_age: Duration,
        read: impl FnOnce(Option<T>) -> T + Send + 'static,
    ) -> T {
        let read = |earlier| {
            let value = read(earlier);
            (Instant::now(), value)
        };
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(refresh) = state.refresh.take_if(|refresh| refresh.is_finished()) {
            state.latest = refresh.join().ok();
        }
        let Some((at, value)) = state.latest.clone() else {
            return state.latest.insert(read(None)).1.clone();
        };
        if at.elapsed() >= max_age.saturating_add(MAX_OVERDUE) && state.refresh.is_none() {
            return state.latest.insert(read(Some(value))).1.clone();
        }
        if at.elapsed() >= max_age && state.refresh.is_none() {
            let earlier = Some(value.clone());
            state.refresh = Some(thread::spawn(move || read(earlier)));
        }
        value
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_value_from_before_a_pause_is_not_served() {
        let latest = Some((Instant::now().checked_sub(MAX_OVERDUE).unwrap(), 1));
        let cached = Cached(Mutex::new(State {
            latest,
            refresh: None,
        }));
        assert_eq!(cached.get(Duration::ZERO, |_| 2), 2);
    }

    #[test]
    fn an_old_value_is_served_while_one_refresh_runs() {
        let hang_timeout = Duration::from_secs(60);
        let cached = Cached::default();
        assert_eq!(cached.get(Duration::MAX, |_| 1), 1);
        assert_eq!(cached.get(Duration::MAX, |_| 2), 1);
        let (finish, finished) = mpsc::channel();
        let slow = move |earlier: Option<i32>| {
            earlier.unwrap() + finished.recv_timeout(hang_timeout).unwrap()
        };
        assert_eq!(cached.get(Duration::ZERO, slow), 1);
        assert_eq!(cached.get(Duration::ZERO, |_| 3), 1);
        finish.send(10).unwrap();
        let start = Instant::now();
        while cached.get(Duration::MAX, |_| 4) == 1 && start.elapsed() < hang_timeout {
            thread::yield_now();
        }
        assert_eq!(cached.get(Duration::MAX, |_| 5), 11);
    }
}
