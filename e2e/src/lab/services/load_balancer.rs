// SPDX-License-Identifier: Apache-2.0
//! Allocates the addresses of LoadBalancer Services. No I/O.
//!
//! A Service gets its `spec.loadBalancerIP` if that is in the pool and free, and otherwise stays pending. Without that
//! field it gets an address from the upper half of the pool, in its first IP family.

use std::collections::BTreeMap;
use std::net::IpAddr;

use cluster::Object;
use cluster::k8s_openapi::api::core::v1::ServiceSpec;
use kinds::Service;

use crate::topology::Cluster;

/// The first host number that is allocated without a request.
const FIRST_DYNAMIC_HOST: u8 = 128;

/// The addresses in a Service's status.
pub(super) fn addresses(service: &Service) -> impl Iterator<Item = IpAddr> {
    let status = service.status.iter();
    let ingress = status.filter_map(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    ingress
        .flatten()
        .filter_map(|entry| entry.ip.as_ref()?.parse().ok())
}

fn pool(cluster: Cluster, first_host: u8) -> impl Iterator<Item = IpAddr> {
    (first_host..u8::MAX).flat_map(move |host| cluster.load_balancer(host).both())
}

#[derive(Debug)]
pub(super) struct Allocator {
    cluster: Cluster,
    /// The allocated addresses, each with the uid of its Service. Service statuses arrive too late for this.
    allocated: BTreeMap<IpAddr, String>,
}

impl Allocator {
    pub(super) fn new(cluster: Cluster) -> Self {
        Self {
            cluster,
            allocated: BTreeMap::new(),
        }
    }

    /// The Services whose status must change, each with its address. An address from outside the pool is left alone.
    pub(super) fn allocate<'a>(
        &mut self,
        objects: impl Iterator<Item = &'a Object>,
    ) -> Vec<(&'a Object, Option<IpAddr>)> {
        let cluster = self.cluster;
        let services: Vec<_> = objects
            .filter_map(|object| match object {
                Object::Service(service) => {
                    Some((object, service.spec.as_ref()?, addresses(service).next()))
                }
                _ => None,
            })
            .filter(|(.., shown)| {
                shown.is_none_or(|shown| pool(cluster, 1).any(|address| address == shown))
            })
            .collect();
        self.allocated.retain(|address, uid| {
            let mut owner = services.iter().filter(|(object, ..)| object.uid() == uid);
            owner.any(|(_, spec, _)| candidates(cluster, spec).contains(address))
        });
        let mut changes = Vec::new();
        for (object, spec, shown) in services {
            let held = self.allocated.iter().find(|(_, uid)| *uid == object.uid());
            let free = || {
                candidates(cluster, spec)
                    .into_iter()
                    .find(|address| !self.allocated.contains_key(address))
            };
            let address = held.map(|(address, _)| *address).or_else(free);
            self.allocated
                .extend(address.map(|address| (address, object.uid().to_owned())));
            if address != shown {
                changes.push((object, address));
            }
        }
        changes
    }
}

/// The addresses that a Service may get.
fn candidates(cluster: Cluster, spec: &ServiceSpec) -> Vec<IpAddr> {
    if spec.type_.as_deref() != Some("LoadBalancer") || spec.load_balancer_class.is_some() {
        return Vec::new();
    }
    let is_v6 = spec.cluster_ip.as_ref().is_some_and(|ip| ip.contains(':'));
    match spec.load_balancer_ip.as_deref().unwrap_or_default() {
        "" => pool(cluster, FIRST_DYNAMIC_HOST)
            .filter(|address| address.is_ipv6() == is_v6)
            .collect(),
        requested => pool(cluster, 1)
            .filter(|address| requested.parse() == Ok(*address))
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use cluster::Documents;

    use super::*;

    /// Each Service is a name, its spec and the address in its status.
    fn allocate(allocator: &mut Allocator, services: &[[&str; 3]]) -> String {
        let objects = services.iter().map(|[name, spec, ip]| {
            let text = format!(
                "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}, uid: {name}}}\nspec: {{{spec}}}\n\
                 status: {{loadBalancer: {{ingress: [{{ip: '{ip}'}}]}}}}"
            );
            let documents = Documents::parse("test.yaml", text.as_bytes());
            documents.objects[0].object().0.unwrap()
        });
        let objects: Vec<Object> = objects.collect();
        let changes = allocator.allocate(objects.iter()).into_iter();
        let changes = changes.map(|(service, address)| format!("{}={address:?}", service.name()));
        changes.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn services_get_free_or_requested_addresses_and_keep_them() {
        let (any, fixed) = (
            "type: LoadBalancer",
            "type: LoadBalancer, loadBalancerIP: 10.77.3.7",
        );
        let unusable = "type: LoadBalancer, loadBalancerIP: 192.0.2.1";
        let mut allocator = Allocator::new(Cluster::First);
        let first = [
            ["b", any, ""],
            ["c", fixed, ""],
            ["d", fixed, ""],
            ["e", "type: LoadBalancer, clusterIP: 'fd96::1'", ""],
            ["f", any, "192.0.2.2"],
            [
                "g",
                "type: LoadBalancer, loadBalancerClass: a.example/b",
                "",
            ],
        ];
        let expected = "b=Some(10.77.3.128) c=Some(10.77.3.7) e=Some(fd77:3::128)";
        assert_eq!(allocate(&mut allocator, &first), expected);
        // The status of `b` has not arrived yet.
        let second = [
            ["a", any, ""],
            ["b", any, ""],
            ["c", unusable, "10.77.3.7"],
            ["d", fixed, ""],
            ["e", "type: ClusterIP", "fd77:3::128"],
        ];
        let expected = "a=Some(10.77.3.129) b=Some(10.77.3.128) c=None d=Some(10.77.3.7) e=None";
        assert_eq!(allocate(&mut allocator, &second), expected);
    }
}
