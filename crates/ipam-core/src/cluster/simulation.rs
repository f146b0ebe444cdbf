// SPDX-License-Identifier: Apache-2.0
//! An operator with a model of the API server, whose watches lag and whose requests and responses get lost.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use ipnet::IpNet;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::{Config, Failure, ObservedNode, ObservedPool, Operator, Source, Write};
use crate::PerFamily;
use crate::resource::Node;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Node,
    Pool,
    CiliumNode,
}

/// What happens to a request.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fate {
    Applied,
    ResponseLost,
    RequestLost,
    /// The client times out, and the request stays in flight.
    Delayed,
}

pub(super) struct World {
    pub(super) operator: Operator,
    pub(super) source: Source,
    pub(super) objects: BTreeMap<(Kind, String), Value>,
    /// Requests in flight, with the number of the operator that waits for the response.
    pub(super) requests: Vec<(Option<u32>, Write)>,
    pub(super) now: Duration,
    watches: BTreeMap<Kind, VecDeque<(String, Option<Value>)>>,
    version: u64,
    restarts: u32,
}

pub(super) fn cluster_pool(spec: &Value) -> Source {
    Source::ClusterPool(Box::new(serde_json::from_value(spec.clone()).unwrap()))
}

pub(super) fn multi_pool() -> Source {
    Source::MultiPool {
        default_pool: "default".into(),
        migrates: false,
    }
}

pub(super) fn migration() -> Source {
    Source::MultiPool {
        default_pool: "default".into(),
        migrates: true,
    }
}

fn config(source: &Source, restarts: u32) -> Config {
    let ipv6 = !matches!(source, Source::ClusterPool(spec) if spec.ipv6.is_none());
    Config {
        source: source.clone(),
        families: PerFamily { ipv4: true, ipv6 },
        instance: restarts.to_string(),
    }
}

fn merge(target: &mut Value, patch: &Value) {
    let Value::Object(fields) = patch else {
        return *target = patch.clone();
    };
    if !target.is_object() {
        *target = json!({});
    }
    for (key, value) in fields {
        match value {
            Value::Null => _ = target.as_object_mut().unwrap().remove(key),
            value => merge(&mut target[key], value),
        }
    }
}

impl World {
    pub(super) fn new(source: Source) -> Self {
        Self {
            operator: Operator::new(config(&source, 0), []),
            source,
            objects: BTreeMap::new(),
            requests: Vec::new(),
            now: Duration::ZERO,
            watches: BTreeMap::new(),
            version: 0,
            restarts: 0,
        }
    }

    /// Creates or patches an object.
    pub(super) fn patch(&mut self, kind: Kind, name: &str, patch: &Value) {
        self.version += 1;
        let (version, created) = (self.version.to_string(), format!("{:09}", self.version));
        let new =
            || json!({"metadata": {"name": name, "uid": version, "creationTimestamp": created}});
        let object = self.objects.entry((kind, name.into())).or_insert_with(new);
        merge(object, patch);
        object["metadata"]["resourceVersion"] = version.into();
        self.watches
            .entry(kind)
            .or_default()
            .push_back((name.into(), Some(object.clone())));
    }

    pub(super) fn delete(&mut self, kind: Kind, name: &str) {
        if self.objects.remove(&(kind, name.into())).is_some() {
            self.watches
                .entry(kind)
                .or_default()
                .push_back((name.into(), None));
        }
    }

    pub(super) fn set_ipam(&mut self, node: &str, ipam: &Value) {
        self.patch(Kind::CiliumNode, node, &json!({"spec": {"ipam": ipam}}));
    }

    pub(super) fn request(&mut self, node: &str, pool: &str, addresses: u64) {
        let requested = json!([{"pool": pool, "needed": {"ipv4-addrs": addresses}}]);
        self.set_ipam(node, &json!({"pools": {"requested": requested}}));
    }

    pub(super) fn set_pool(&mut self, name: &str, cidrs: &[&str], mask: u8) {
        self.patch(
            Kind::Pool,
            name,
            &json!({"spec": {"ipv4": {"cidrs": cidrs, "maskSize": mask}}}),
        );
    }

    pub(super) fn nodes(&self) -> Vec<ObservedNode> {
        let nodes = self
            .objects
            .iter()
            .filter(|((kind, _), _)| *kind == Kind::CiliumNode);
        nodes.map(|(_, object)| object.clone().into()).collect()
    }

    pub(super) fn node(&self, name: &str) -> Option<ObservedNode> {
        self.objects
            .get(&(Kind::CiliumNode, name.into()))
            .cloned()
            .map(Into::into)
    }

    pub(super) fn blocks(&self, name: &str) -> Vec<IpNet> {
        self.node(name)
            .unwrap()
            .blocks("")
            .map(|(cidr, _)| cidr)
            .collect()
    }

    /// Delivers the next events of a watch. As after a relist, only the last one for each object arrives.
    pub(super) fn deliver(&mut self, kind: Kind, count: usize) {
        let watch = self.watches.entry(kind).or_default();
        let batch: BTreeMap<_, _> = watch.drain(..count.min(watch.len())).collect();
        for (name, object) in batch {
            self.observe(kind, &name, object);
        }
    }

    fn observe(&mut self, kind: Kind, name: &str, object: Option<Value>) {
        match kind {
            Kind::Node => self
                .operator
                .set_node(name, object.map(|o| Node::deserialize(o).unwrap()).as_ref()),
            Kind::Pool if matches!(self.source, Source::ClusterPool(_)) => {}
            Kind::Pool => self.operator.set_pool(
                name,
                object
                    .map(|o| ObservedPool::deserialize(o).unwrap())
                    .as_ref(),
            ),
            Kind::CiliumNode => self
                .operator
                .set_cilium_node(name, object.map(Into::into).as_ref()),
        }
    }

    /// Lets the operator send up to `count` requests.
    pub(super) fn send(&mut self, count: usize) {
        let writes = std::iter::from_fn(|| self.operator.next_write(self.now)).take(count);
        self.requests
            .extend(writes.map(|write| (Some(self.restarts), write)));
    }

    pub(super) fn finish(&mut self, index: usize, fate: Fate) {
        let (sender, write) = self.requests.remove(index);
        let current = self
            .node(&write.node)
            .map(|node| node.metadata.resource_version);
        let is_current =
            current.is_some_and(|version| write.patch["metadata"]["resourceVersion"] == version);
        if is_current && matches!(fate, Fate::Applied | Fate::ResponseLost) {
            self.patch(Kind::CiliumNode, &write.node, &write.patch);
        }
        if sender == Some(self.restarts) && !matches!(fate, Fate::Applied) {
            self.operator
                .write_failed(&write, Failure::Unknown, self.now);
        }
        if let Fate::Delayed = fate {
            self.requests.push((None, write));
        }
    }

    /// Replaces the operator. Its requests stay in flight.
    pub(super) fn restart(&mut self) {
        self.restarts += 1;
        self.watches.clear();
        self.operator = Operator::new(config(&self.source, self.restarts), &self.nodes());
        for ((kind, name), object) in self.objects.clone() {
            self.observe(kind, &name, Some(object));
        }
    }

    pub(super) fn restart_with(&mut self, source: Source) {
        self.source = source;
        self.restart();
        self.settle();
    }

    /// Runs without faults until the operator has nothing to write.
    pub(super) fn settle(&mut self) {
        for _ in 0..20 {
            for kind in [Kind::Node, Kind::Pool, Kind::CiliumNode] {
                self.deliver(kind, usize::MAX);
            }
            self.now += Duration::from_secs(60);
            self.send(usize::MAX);
            if self.requests.is_empty() {
                return;
            }
            while !self.requests.is_empty() {
                self.finish(0, Fate::Applied);
            }
        }
        panic!("the operator keeps writing: {:?}", self.objects);
    }
}
