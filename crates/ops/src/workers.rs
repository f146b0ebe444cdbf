// SPDX-License-Identifier: Apache-2.0
//! The proxy worker threads, and the assignment of connections to them.
//!
//! Each worker is a thread with its own runtime. A connection, its stream and its tunnel stay on one worker.
//! Low-throughput connections are packed onto their pod's home worker until it is busy, because waking a second thread
//! and splitting the traffic over two tunnels costs more than it gains. High-throughput connections are spread over the
//! workers: inbound tunnels, and connections to destinations that have seen high throughput.

mod cpu_usage;

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use tokio::runtime::{EnterGuard, Handle};
use tokio::sync::watch;

use self::cpu_usage::CpuUsage;

/// A connection's expected throughput.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Throughput {
    /// Packed onto the home worker.
    Low,
    /// Spread over the workers.
    High,
}

/// Index of a worker; shards of shared state are chosen by it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WorkerId(usize);

impl WorkerId {
    /// The zero-based index.
    pub fn index(self) -> usize {
        self.0
    }
}

struct Worker {
    runtime: Handle,
    load: Arc<WorkerLoad>,
    cpu: CpuUsage,
}

/// The open connections on a worker.
#[derive(Debug, Default)]
struct WorkerLoad {
    total: AtomicUsize,
    /// Those with high expected throughput.
    high: AtomicUsize,
}

/// The worker pool. Dropping it stops the threads.
pub struct Workers {
    workers: Box<[Worker]>,
    next_home: AtomicUsize,
    /// Dropping it ends the threads.
    _stop: watch::Sender<()>,
}

/// A connection's assignment to a worker, released on drop.
pub struct WorkerSlot {
    /// The assigned worker.
    pub worker: WorkerId,
    throughput: Throughput,
    load: Arc<WorkerLoad>,
}

impl Drop for WorkerSlot {
    fn drop(&mut self) {
        self.load.total.fetch_sub(1, Ordering::Relaxed);
        if self.throughput == Throughput::High {
            self.load.high.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Workers {
    /// Starts `count` workers.
    ///
    /// # Errors
    /// Fails if a runtime or thread cannot be created.
    pub fn start(count: usize) -> io::Result<Self> {
        tracing::info!(count, "proxy workers");
        let stop = watch::Sender::new(());
        let mut workers = Vec::with_capacity(count);
        for index in 0..count {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            let handle = runtime.handle().clone();
            let mut stopped = stop.subscribe();
            let (started, thread) = std::sync::mpsc::sync_channel(1);
            std::thread::Builder::new()
                .name(format!("proxy-{index}"))
                .spawn(move || {
                    let _ = started.send(nix::unistd::gettid());
                    runtime.block_on(async move { while stopped.changed().await.is_ok() {} });
                    runtime.shutdown_background();
                })?;
            let exited =
                |_| io::Error::other(format!("proxy worker {index} exited during startup"));
            let thread = thread.recv().map_err(exited)?;
            workers.push(Worker {
                runtime: handle,
                load: Arc::default(),
                cpu: CpuUsage::for_thread(thread),
            });
        }
        Ok(Self {
            workers: workers.into(),
            next_home: AtomicUsize::new(0),
            _stop: stop,
        })
    }

    /// The number of workers.
    pub fn count(&self) -> usize {
        self.workers.len()
    }

    /// The IDs of all workers.
    pub fn all(&self) -> impl Iterator<Item = WorkerId> + use<> {
        (0..self.count()).map(WorkerId)
    }

    /// Assigns, round robin, the home worker that accepts a new pod's connections.
    pub fn assign_home(&self) -> WorkerId {
        WorkerId(self.next_home.fetch_add(1, Ordering::Relaxed) % self.workers.len())
    }

    /// Assigns a worker to a connection that `home` has accepted.
    pub fn assign(&self, home: WorkerId, throughput: Throughput) -> WorkerSlot {
        let count = |counter: &AtomicUsize| counter.load(Ordering::Relaxed);
        let worker = |index: usize| &self.workers[index];
        let index = match throughput {
            Throughput::High => least_loaded(home.0, self.workers.len(), |index| {
                count(&worker(index).load.high)
            }),
            Throughput::Low => {
                let now = Instant::now();
                let is_busy = |index: usize| worker(index).cpu.is_busy(now);
                let open = |index: usize| count(&worker(index).load.total);
                first_not_busy(home.0, self.workers.len(), is_busy, open)
            }
        };
        self.reserve(index, throughput)
    }

    /// Assigns a worker to the far end of a tunnel whose near end runs on `near`. Uses another worker if there is one,
    /// so that one core can encrypt while another decrypts.
    pub fn assign_apart(&self, home: WorkerId, near: WorkerId) -> WorkerSlot {
        let high = |index: usize| match index == near.0 {
            true => usize::MAX,
            false => self.workers[index].load.high.load(Ordering::Relaxed),
        };
        self.reserve(least_loaded(home.0, self.count(), high), Throughput::High)
    }

    fn reserve(&self, index: usize, throughput: Throughput) -> WorkerSlot {
        let load = Arc::clone(&self.workers[index].load);
        load.total.fetch_add(1, Ordering::Relaxed);
        if throughput == Throughput::High {
            load.high.fetch_add(1, Ordering::Relaxed);
        }
        WorkerSlot {
            worker: WorkerId(index),
            throughput,
            load,
        }
    }

    /// Enters a worker's runtime. Sockets created while the guard is alive are registered with it.
    pub fn enter(&self, worker: WorkerId) -> EnterGuard<'_> {
        self.workers[worker.0].runtime.enter()
    }

    /// Runs a task on a worker.
    pub fn spawn(&self, worker: WorkerId, task: impl Future<Output = ()> + Send + 'static) {
        self.workers[worker.0].runtime.spawn(task);
    }

    /// The runtime of each worker, in order.
    pub(crate) fn runtimes(&self) -> impl Iterator<Item = &Handle> {
        self.workers.iter().map(|worker| &worker.runtime)
    }
}

/// The first worker that is not busy, starting at `home`. If all are busy, the one with the fewest connections.
fn first_not_busy(
    home: usize,
    count: usize,
    is_busy: impl Fn(usize) -> bool,
    open: impl Fn(usize) -> usize,
) -> usize {
    let mut from_home = (0..count).map(|step| (home + step) % count);
    from_home
        .find(|index| !is_busy(*index))
        .unwrap_or_else(|| least_loaded(home, count, open))
}

/// The worker with the fewest connections; `home` on a tie.
fn least_loaded(home: usize, count: usize, open: impl Fn(usize) -> usize) -> usize {
    (0..count)
        .min_by_key(|index| (open(*index), *index != home))
        .unwrap_or(home)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn least_loaded_prefers_home_on_a_tie() {
        let check = |open: &[usize], home, chosen| {
            let found = least_loaded(home, open.len(), |index| open[index]);
            assert_eq!(found, chosen, "{open:?} from {home}");
        };
        check(&[0], 0, 0);
        check(&[3, 3, 3], 1, 1);
        check(&[3, 4, 3], 1, 0);
        check(&[5, 4, 3], 0, 2);
        check(&[2, 1], 1, 1);
    }

    #[test]
    fn low_throughput_connections_stay_on_home_until_it_is_busy() {
        let check = |busy: &[bool], open: &[usize], home, chosen| {
            let found = first_not_busy(home, busy.len(), |index| busy[index], |index| open[index]);
            assert_eq!(found, chosen, "{busy:?} {open:?} from {home}");
        };
        check(&[false, false], &[90, 0], 0, 0);
        check(&[true, false], &[90, 0], 0, 1);
        check(&[true, false], &[90, 0], 1, 1);
        check(&[false, true, true], &[9, 9, 9], 1, 0);
        check(&[true, true, true], &[9, 9, 2], 1, 2);
        check(&[true, true], &[9, 9], 1, 1);
    }

    #[test]
    fn slots_are_counted_and_released() {
        let workers = Workers::start(2).expect("start");
        let home = workers.assign_home();
        let first = workers.assign(home, Throughput::High);
        assert_eq!(first.worker, home);
        let second = workers.assign(home, Throughput::High);
        assert_ne!(second.worker, home);
        drop(first);
        assert_eq!(workers.assign(home, Throughput::High).worker, home);
        let small: Vec<_> = (0..9)
            .map(|_| workers.assign(home, Throughput::Low))
            .collect();
        assert!(small.iter().all(|slot| slot.worker == home));
    }

    #[test]
    fn the_ends_of_a_tunnel_share_a_worker_only_where_there_is_no_other() {
        for count in [1, 2, 4] {
            let workers = Workers::start(count).expect("start");
            let near = workers.assign_home();
            let far: Vec<_> = (0..9).map(|_| workers.assign_apart(near, near)).collect();
            assert!(far.iter().all(|far| (far.worker == near) == (count == 1)));
        }
    }

    #[test]
    fn spinning_thread_is_busy_and_idle_thread_is_not() {
        let workers = Workers::start(2).expect("start");
        // The test supplies the elapsed time, so the result depends on each thread's CPU clock alone.
        let period = std::time::Duration::from_millis(100);
        let start = Instant::now() + period;
        for worker in &workers.workers {
            worker.cpu.utilization(start);
        }
        let (worked, ready) = std::sync::mpsc::channel();
        workers.spawn(WorkerId(0), async move {
            let clock = nix::time::ClockId::CLOCK_THREAD_CPUTIME_ID;
            let used = || std::time::Duration::from(clock.now().expect("a CPU clock"));
            let end = used() + period;
            while used() < end {
                std::hint::spin_loop();
            }
            worked.send(()).expect("the test is waiting");
        });
        ready.recv().expect("the task ends");
        assert!(workers.workers[0].cpu.is_busy(start + period));
        assert!(workers.workers[1].cpu.utilization(start + period) < 0.2);
    }
}
