// SPDX-License-Identifier: Apache-2.0
//! Compares istiod-lite with Istio's istiod. They take turns on one API server, with the same clients.

use std::path::Path;
use std::time::Instant;

use anyhow::{Result, ensure};
use serde::Serialize;

use super::{add_clients, measure_push, pod, populate};
use crate::control_plane::{CHANGES, ControlPlaneArgs, PodClients, median};
use e2e::control_plane::client::{ClientFactory, ResourceVersions, XdsClient};
use e2e::control_plane::{ControlPlane, Source};
use e2e::kubernetes::Cluster;

const ISTIOD: &str = "istiod";
const CONTESTANTS: [&str; 2] = [ISTIOD, "istiod-lite"];

/// One run of one control plane.
#[derive(Serialize)]
struct Sample {
    contestant: &'static str,
    pods: usize,
    /// From the start of the process.
    first_client_ms: f64,
    first_client_mib: f64,
    all_clients_ms: f64,
    all_clients_mib: f64,
    /// Until all clients are synced.
    cpu_seconds: f64,
    push_ms: f64,
}

pub(super) async fn compare(bin_dir: &Path, istiod: &Path, args: &ControlPlaneArgs) -> Result<()> {
    ensure!(
        istiod.is_file(),
        "--istiod: {} is not a file",
        istiod.display()
    );
    let mut samples = Vec::new();
    for &pods in &args.pods {
        let cluster = Cluster::start().await?;
        populate(&cluster, pods, args.services, args.policies).await?;
        let fixture = Fixture {
            tokens: add_clients(&cluster, args.clients).await?,
            cluster,
            pods,
            services: args.services,
            bin_dir,
            istiod,
        };
        for contestant in CONTESTANTS.repeat(args.runs) {
            eprintln!("{pods} pods, {contestant}");
            samples.push(fixture.measure(contestant).await?);
        }
    }

    if args.json {
        println!("{}", serde_json::to_string_pretty(&samples)?);
    } else {
        print_table(&samples, args.clients);
    }
    Ok(())
}

struct Fixture<'a> {
    cluster: Cluster,
    tokens: Vec<String>,
    pods: usize,
    services: usize,
    bin_dir: &'a Path,
    istiod: &'a Path,
}

impl Fixture<'_> {
    async fn start(&self, contestant: &str) -> Result<ControlPlane> {
        let token = self.tokens[0].clone();
        if contestant == ISTIOD {
            return ControlPlane::start_istiod(self.istiod, &self.cluster, token).await;
        }
        let kubeconfig = &self.cluster.kubeconfig();
        ControlPlane::start(
            self.bin_dir,
            self.cluster.dir(),
            Source::Kubernetes { kubeconfig, token },
        )
        .await
    }

    async fn measure(&self, contestant: &'static str) -> Result<Sample> {
        // The previous run has changed it.
        self.cluster
            .put_status(&pod(0, self.services, true))
            .await?;

        let started = Instant::now();
        let plane = self.start(contestant).await?;
        let client = XdsClient::open(
            &ClientFactory::new(&plane)?,
            0,
            &ResourceVersions::default(),
        )
        .await?;
        let (first, resources) = client.next_push().await?;
        let first_client = started.elapsed();
        let first_client_kib = plane.memory_kib("VmRSS")?;
        ensure!(
            resources >= self.pods + self.services,
            "{contestant} sent only {resources} pods and services"
        );

        let others = PodClients::new(&plane, &self.tokens)?;
        let started = Instant::now();
        let (mut clients, _) = others.sync(1, ResourceVersions::default()).await?;
        let all_clients = started.elapsed();
        let all_clients_kib = plane.memory_kib("VmRSS")?;
        let cpu_seconds = plane.cpu_seconds()?;

        clients.push(first);
        let mut pushes = Vec::new();
        for version in 0..CHANGES {
            let (push, updated) =
                measure_push(&self.cluster, self.services, version % 2 == 1, clients).await?;
            pushes.push(push);
            clients = updated;
        }
        plane.stop().await?;

        Ok(Sample {
            contestant,
            pods: self.pods,
            first_client_ms: first_client.as_secs_f64() * 1e3,
            first_client_mib: first_client_kib as f64 / 1024.0,
            all_clients_ms: all_clients.as_secs_f64() * 1e3,
            all_clients_mib: all_clients_kib as f64 / 1024.0,
            cpu_seconds,
            push_ms: median(&mut pushes).as_secs_f64() * 1e3,
        })
    }
}

fn print_table(samples: &[Sample], clients: usize) {
    println!(
        "| pods | | first client synced | memory then | {clients} clients synced | memory then | CPU time until then | one change to all |"
    );
    println!("|---|---|---|---|---|---|---|---|");
    for runs in samples.chunk_by(|a, b| a.pods == b.pods) {
        for contestant in CONTESTANTS {
            let median_of = |value: fn(&Sample) -> f64| {
                let own = runs.iter().filter(|sample| sample.contestant == contestant);
                median(&mut Vec::from_iter(own.map(value)))
            };
            println!(
                "| {} | {contestant} | {:.0} ms | {:.0} MiB | {:.0} ms | {:.0} MiB | {:.1} s | {:.0} ms |",
                runs[0].pods,
                median_of(|sample| sample.first_client_ms),
                median_of(|sample| sample.first_client_mib),
                median_of(|sample| sample.all_clients_ms),
                median_of(|sample| sample.all_clients_mib),
                median_of(|sample| sample.cpu_seconds),
                median_of(|sample| sample.push_ms),
            );
        }
    }
}
