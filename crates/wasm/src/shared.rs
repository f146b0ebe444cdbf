// SPDX-License-Identifier: Apache-2.0
//! Shared data and shared queues. All VMs of a tenant's plugins share them; no other VM can name them.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::abi::Status;
use crate::host::QueueWaker;
use crate::limits::Limits;

/// Charged for each entry and item, so that empty ones are bounded too.
const ENTRY_OVERHEAD: usize = 64;
const MAX_QUEUE_NAME_BYTES: usize = 1024;

/// The state of one tenant. Its methods fail with `InternalFailure` at a limit.
#[derive(Default)]
pub(crate) struct Tenant {
    pub(crate) data: Mutex<SharedData>,
    pub(crate) queues: Mutex<SharedQueues>,
}

#[derive(Default)]
pub(crate) struct SharedData {
    entries: HashMap<Box<[u8]>, Entry>,
    bytes: usize,
    last_cas: u32,
}

struct Entry {
    value: Box<[u8]>,
    cas: u32,
}

impl SharedData {
    /// Returns the value and its compare-and-swap number.
    pub(crate) fn get(&self, key: &[u8]) -> Result<(&[u8], u32), Status> {
        let entry = self.entries.get(key).ok_or(Status::NotFound)?;
        Ok((&entry.value, entry.cas))
    }

    /// A `cas` of 0 writes unconditionally. A new key ignores it.
    pub(crate) fn set(
        &mut self,
        key: &[u8],
        value: &[u8],
        cas: u32,
        limits: &Limits,
    ) -> Result<(), Status> {
        let others = match self.entries.get(key) {
            Some(old) if cas != 0 && cas != old.cas => return Err(Status::CasMismatch),
            Some(old) => self.bytes - old.value.len(),
            None => self.bytes + key.len() + ENTRY_OVERHEAD,
        };
        if others + value.len() > limits.shared_data_bytes {
            return Err(Status::InternalFailure);
        }
        self.bytes = others + value.len();
        self.last_cas = self.last_cas.checked_add(1).unwrap_or(1);
        let entry = Entry {
            value: value.into(),
            cas: self.last_cas,
        };
        self.entries.insert(key.into(), entry);
        Ok(())
    }
}

/// A VM's identity as the reader of queues.
pub(crate) struct Consumer(pub(crate) QueueWaker);

/// A queue's ID is its index plus one.
#[derive(Default)]
pub(crate) struct SharedQueues {
    queues: Vec<Queue>,
    bytes: usize,
}

#[derive(Default)]
struct Queue {
    name: Box<[u8]>,
    items: VecDeque<Box<[u8]>>,
    /// How many of the items have had no `proxy_on_queue_ready` yet.
    unannounced: usize,
    /// The VMs that registered the queue. As in Envoy, only the last is notified.
    consumers: Vec<Weak<Consumer>>,
}

impl Queue {
    fn wake_consumer(&self) {
        if self.unannounced > 0
            && let Some(consumer) = self.consumers.last().and_then(Weak::upgrade)
        {
            consumer.0();
        }
    }

    /// Returns whether the VM had registered the queue.
    fn forget(&mut self, consumer: &Arc<Consumer>) -> bool {
        let count = self.consumers.len();
        self.consumers
            .retain(|other| other.as_ptr() != Arc::as_ptr(consumer));
        self.consumers.len() < count
    }
}

impl SharedQueues {
    pub(crate) fn resolve(&self, name: &[u8]) -> Result<u32, Status> {
        let index = self.queues.iter().position(|queue| *queue.name == *name);
        index.map(|index| index as u32 + 1).ok_or(Status::NotFound)
    }

    pub(crate) fn register(
        &mut self,
        name: &[u8],
        consumer: &Arc<Consumer>,
        limits: &Limits,
    ) -> Result<u32, Status> {
        if self.resolve(name).is_err() {
            if self.queues.len() >= limits.queues || name.len() > MAX_QUEUE_NAME_BYTES {
                return Err(Status::InternalFailure);
            }
            self.queues.push(Queue {
                name: name.into(),
                ..Queue::default()
            });
        }
        let id = self.resolve(name)?;
        let queue = self.queue(id)?;
        queue.forget(consumer);
        queue.consumers.push(Arc::downgrade(consumer));
        queue.wake_consumer();
        Ok(id)
    }

    /// Passes a stopped VM's queues to the VMs that registered them before it.
    pub(crate) fn unregister(&mut self, consumer: &Arc<Consumer>) {
        for queue in &mut self.queues {
            if queue.forget(consumer) {
                queue.wake_consumer();
            }
        }
    }

    pub(crate) fn enqueue(&mut self, id: u32, item: &[u8], limits: &Limits) -> Result<(), Status> {
        let bytes = self.bytes + item.len() + ENTRY_OVERHEAD;
        let queue = self.queue(id)?;
        if bytes > limits.queue_bytes {
            return Err(Status::InternalFailure);
        }
        queue.items.push_back(item.into());
        queue.unannounced += 1;
        queue.wake_consumer();
        self.bytes = bytes;
        Ok(())
    }

    pub(crate) fn dequeue(&mut self, id: u32) -> Result<Box<[u8]>, Status> {
        let queue = self.queue(id)?;
        let item = queue.items.pop_front().ok_or(Status::Empty)?;
        queue.unannounced = queue.unannounced.min(queue.items.len());
        if queue.items.capacity() > 4 * queue.items.len() + 64 {
            queue.items.shrink_to_fit();
        }
        self.bytes -= item.len() + ENTRY_OVERHEAD;
        Ok(item)
    }

    /// Takes one notification for the VM. The search starts after the queue `previous`, so that none is starved.
    pub(crate) fn next_ready(&mut self, consumer: &Arc<Consumer>, previous: u32) -> Option<u32> {
        let count = self.queues.len();
        let mut indexes = (0..count).map(|step| (previous as usize + step) % count);
        let index = indexes.find(|index| {
            let queue = &self.queues[*index];
            let last = queue.consumers.last().map(Weak::as_ptr);
            queue.unannounced > 0 && last == Some(Arc::as_ptr(consumer))
        })?;
        self.queues[index].unannounced -= 1;
        Some(index as u32 + 1)
    }

    fn queue(&mut self, id: u32) -> Result<&mut Queue, Status> {
        let queue = self.queues.get_mut(id.wrapping_sub(1) as usize);
        queue.ok_or(Status::NotFound)
    }
}
