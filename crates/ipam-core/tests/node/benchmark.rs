// SPDX-License-Identifier: Apache-2.0
//! The time of one allocation, including the serialization of its journal record.

use std::time::Instant;

use super::*;

const SAMPLES: usize = 5000;

struct Scenario {
    name: &'static str,
    node: Node,
    pods: usize,
    times: Vec<Duration>,
}

impl Scenario {
    fn new(name: &'static str, config: Config, blocks: &[IpNet], pods: usize) -> Self {
        let mut node = Node::new(config);
        node.allocator
            .set_capacity(Capacity::from_cidrs("default", blocks), &mut node.disk)
            .unwrap();
        (0..pods).for_each(|pod| _ = node.add(pod).unwrap());
        Self {
            name,
            node,
            pods,
            times: Vec::new(),
        }
    }

    /// Replaces a pod. The stride is prime, so the free addresses become scattered.
    fn sample(&mut self, round: usize) {
        let pod = round * 7919 % self.pods;
        self.node.delete(pod);
        self.node.disk.lines.clear();
        let request = Request {
            expires: true,
            ..self.node.request(pod, "")
        };
        let start = Instant::now();
        self.node.allocate(request).unwrap();
        self.times.push(start.elapsed());
    }
}

#[test]
#[ignore = "a measurement: `.ci/full ipam` runs it alone"]
fn allocation_takes_under_a_millisecond_however_many_addresses_are_in_use() {
    let (config, range) = (Config::new, cidrs(&["10.0.0.0/18", "fd00::/64"]));
    let subnets = |mask, count| {
        range[0]
            .subnets(mask)
            .unwrap()
            .take(count)
            .collect::<Vec<_>>()
    };
    let mut scenarios = [
        Scenario::new("one /18", config(Mode::ClusterPool), &range[..1], 10),
        Scenario::new("one /18", config(Mode::ClusterPool), &range[..1], 10_000),
        Scenario::new(
            "one /18, full",
            config(Mode::ClusterPool),
            &range[..1],
            16_382,
        ),
        Scenario::new(
            "334 /27 blocks",
            config(Mode::MultiPool),
            &subnets(27, 334),
            10_000,
        ),
        Scenario::new(
            "single addresses, full",
            config(Mode::Crd),
            &subnets(32, 10_000),
            10_000,
        ),
        Scenario::new(
            "a /18 and a /64",
            dual_stack(Mode::ClusterPool),
            &range,
            10_000,
        ),
    ];
    // Interleaved, so that a change of the machine's speed affects all alike.
    for round in 0..SAMPLES {
        scenarios
            .iter_mut()
            .for_each(|scenario| scenario.sample(round));
    }
    let figures = scenarios.map(
        |Scenario {
             name,
             pods,
             mut times,
             ..
         }| {
            times.sort();
            let (median, p99) = (times[SAMPLES / 2], times[SAMPLES * 99 / 100]);
            println!("{name:24} {pods:6} pods: median {median:.0?}, p99 {p99:.0?}");
            (median, p99)
        },
    );
    assert!(
        figures
            .iter()
            .all(|(_, p99)| *p99 < Duration::from_millis(1))
    );
    // The last scenario allocates two addresses.
    assert!(
        figures[1..5]
            .iter()
            .all(|(median, _)| *median < figures[0].0 * 2)
    );
}
