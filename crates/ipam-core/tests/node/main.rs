// SPDX-License-Identifier: Apache-2.0
//! The node's allocator and pool selection.

#![expect(clippy::unwrap_used, reason = "test code")]

mod allocation;
mod benchmark;
mod demand;
mod properties;
mod selection;

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use ipam_core::node::{
    Allocation, Allocator, Attachment, Capacity, Config, Error, Journal, PoolChoice, Record,
    Request,
};
use ipam_core::{Mode, PerFamily};
use ipnet::IpNet;

/// A journal in the stored format, whose writes can be made to fail.
#[derive(Default)]
struct Disk {
    lines: Vec<String>,
    is_full: bool,
}

impl Journal for Disk {
    fn append(&mut self, record: &Record) -> io::Result<()> {
        if self.is_full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.lines.push(serde_json::to_string(record)?);
        Ok(())
    }
}

struct Node {
    config: Config,
    allocator: Allocator,
    disk: Disk,
    now: Duration,
}

impl Node {
    fn new(config: Config) -> Self {
        Self {
            allocator: Allocator::restore(config.clone(), []),
            config,
            disk: Disk::default(),
            now: Duration::ZERO,
        }
    }

    fn with(config: Config, blocks: &[&str]) -> Self {
        let mut node = Self::new(config);
        node.list(blocks);
        node
    }

    fn list(&mut self, blocks: &[&str]) -> Vec<String> {
        self.allocator
            .set_capacity(
                Capacity::from_cidrs("default", &cidrs(blocks)),
                &mut self.disk,
            )
            .unwrap()
    }

    fn restart(&mut self) {
        self.config.seed += 1;
        let records = self
            .disk
            .lines
            .iter()
            .map(|line| serde_json::from_str(line).unwrap());
        self.allocator = Allocator::restore(self.config.clone(), records);
    }

    fn compact(&mut self) {
        self.disk.lines = self
            .allocator
            .snapshot()
            .iter()
            .map(|record| serde_json::to_string(record).unwrap())
            .collect();
    }

    fn request(&self, pod: usize, pool: &str) -> Request {
        let choice = |enabled: bool| {
            enabled.then(|| PoolChoice {
                name: pool.into(),
                skip_masquerade: false,
            })
        };
        Request {
            owner: format!("shop/pod-{pod}"),
            pools: PerFamily {
                ipv4: choice(self.config.families.ipv4),
                ipv6: choice(self.config.families.ipv6),
            },
            attachment: Some(attachment(pod)),
            ..Request::default()
        }
    }

    fn allocate(&mut self, request: Request) -> Result<Vec<Allocation>, Error> {
        self.allocator.allocate(request, self.now, &mut self.disk)
    }

    fn add(&mut self, pod: usize) -> Result<IpAddr, Error> {
        Ok(self.allocate(self.request(pod, ""))?[0].ip)
    }

    fn delete(&mut self, pod: usize) {
        self.allocator
            .detach(&attachment(pod), &mut self.disk)
            .unwrap();
    }

    fn advance(&mut self, seconds: u64) -> Vec<Allocation> {
        self.now += Duration::from_secs(seconds);
        self.allocator.expire(self.now, &mut self.disk).unwrap()
    }
}

fn dual_stack(mode: Mode) -> Config {
    Config {
        families: PerFamily {
            ipv4: true,
            ipv6: true,
        },
        ..Config::new(mode)
    }
}

fn attachment(pod: usize) -> Attachment {
    Attachment {
        network: "pods".into(),
        container_id: format!("c{pod}"),
        interface: "eth0".into(),
    }
}

fn cidrs(texts: &[&str]) -> Vec<IpNet> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Error>, start: &str) {
    let message = result.unwrap_err().to_string();
    assert!(message.starts_with(start), "{message}");
}
