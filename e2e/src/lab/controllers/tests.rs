// SPDX-License-Identifier: Apache-2.0
//! Tests of all controllers together, with simulated kubelets.

use super::snapshot::{is_terminating, text};
use super::workloads::MAX_PODS;
use super::*;

const WAYPOINT: &str = "{apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: {name: wp, namespace: app},
  spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}}";

fn yaml(text: &str) -> Value {
    serde_saphyr::from_str(text).unwrap()
}

fn workload(kind: &str, replicas: usize, image: &str) -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": kind, "metadata": {"name": "web", "namespace": "app"},
        "spec": {
            "replicas": replicas, "serviceName": "peers", "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "app", "image": image}]},
            },
        },
    })
}

impl Snapshot {
    fn with(objects: impl IntoIterator<Item = Value>) -> Self {
        let mut snapshot = Self {
            now: "2026-01-01T00:00:00Z".to_owned(),
            ..Self::default()
        };
        let nodes =
            ["node-a", "node-b"].map(|name| json!({"kind": "Node", "metadata": {"name": name}}));
        nodes
            .into_iter()
            .chain(objects)
            .for_each(|object| snapshot.apply(object));
        snapshot
    }

    fn apply(&mut self, mut object: Value) {
        let key = Key::of(&object);
        object["metadata"]["uid"] = json!(key.to_string());
        self.objects.insert(key, object);
    }

    fn pass(&mut self) {
        self.problems.clear();
        reconcile(self, &[], Cluster::First, "roots");
    }

    /// Removes terminating pods, and marks those whose image is not `broken` as ready.
    fn run_kubelets(&mut self) {
        self.objects.retain(|_, object| !is_terminating(object));
        for pod in self.list("Pod") {
            if pod["spec"]["containers"][0]["image"] != "broken" {
                let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
                self.statuses.insert(uid(&pod).to_owned(), status);
            }
        }
    }

    /// Runs until nothing changes. Returns the minimum of ready pods and the maximum of live pods over all passes.
    fn settle(&mut self) -> (usize, usize) {
        let (mut min_ready, mut max_live) = (usize::MAX, 0);
        for _ in 0..4 * MAX_PODS {
            let before = (self.objects.clone(), self.statuses.clone());
            self.pass();
            let mut live = self.list("Pod");
            live.retain(|pod| !is_terminating(pod));
            min_ready = min_ready.min(live.iter().filter(|pod| self.is_ready(pod)).count());
            max_live = max_live.max(live.len());
            self.run_kubelets();
            if (&self.objects, &self.statuses) == (&before.0, &before.1) {
                return (min_ready, max_live);
            }
        }
        panic!("the controllers do not converge");
    }

    /// One field of every object of a kind, sorted.
    fn column(&self, kind: &str, pointer: &str) -> Vec<String> {
        let mut all: Vec<String> = self
            .all(kind)
            .map(|(_, object)| text(object, pointer).to_owned())
            .collect();
        all.sort();
        all
    }

    fn images(&self) -> String {
        self.column("Pod", "/spec/containers/0/image").join(" ")
    }
}

#[test]
fn rollouts_stay_within_their_surge_and_availability_bounds() {
    // Each case starts with two pods of image a. Columns: new replicas, new image, final pods, (min ready, max live).
    for (kind, replicas, image, expected, bounds) in [
        ("Deployment", 2, "a", "a a", (2, 2)),
        ("Deployment", 3, "a", "a a a", (2, 3)),
        ("Deployment", 1, "a", "a", (1, 1)),
        ("Deployment", 0, "b", "", (0, 0)),
        ("Deployment", 2, "b", "b b", (2, 3)),
        ("Deployment", 2, "broken", "a a broken", (2, 3)),
        ("StatefulSet", 4, "a", "a a a a", (2, 4)),
        ("StatefulSet", 1, "a", "a", (1, 1)),
        ("StatefulSet", 2, "b", "b b", (1, 2)),
        ("StatefulSet", 2, "broken", "a broken", (1, 2)),
        ("DaemonSet", 9, "b", "b b", (1, 2)),
        ("DaemonSet", 9, "broken", "a broken", (1, 2)),
    ] {
        let case = format!("{kind} {replicas} {image}");
        let mut cluster = Snapshot::with([workload(kind, 2, "a")]);
        cluster.settle();
        assert_eq!(
            cluster.column("Pod", "/spec/nodeName"),
            ["node-a", "node-b"],
            "{case}"
        );
        cluster.apply(workload(kind, replicas, image));
        assert_eq!(cluster.settle(), bounds, "{case}");
        assert_eq!(cluster.images(), expected, "{case}");
        cluster.apply(workload(kind, 2, "c"));
        cluster.settle();
        assert_eq!(cluster.images(), "c c", "{case}");
        cluster.delete(&Key::new(kind, "app", "web"));
        cluster.settle();
        assert_eq!(cluster.images(), "", "{case}");
    }
}

#[test]
fn recreate_stops_all_pods_first() {
    let mut cluster = Snapshot::with([workload("Deployment", 2, "a")]);
    cluster.settle();
    let mut changed = workload("Deployment", 2, "b");
    changed["spec"]["strategy"]["type"] = json!("Recreate");
    cluster.apply(changed);
    assert_eq!(
        (cluster.settle(), cluster.images().as_str()),
        ((0, 2), "b b")
    );
}

#[test]
fn a_stateful_set_starts_its_named_pods_in_order() {
    let mut cluster = Snapshot::with([workload("StatefulSet", 2, "a")]);
    cluster.pass();
    cluster.pass();
    assert_eq!(cluster.column("Pod", "/metadata/name"), ["web-0"]);
    cluster.settle();
    assert_eq!(cluster.column("Pod", "/spec/hostname"), ["web-0", "web-1"]);
    assert_eq!(cluster.column("Pod", "/spec/subdomain"), ["peers", "peers"]);
}

#[test]
fn the_pod_limit_holds_and_does_not_stop_an_update() {
    let mut cluster = Snapshot::with([workload("Deployment", 1_000_000, "a")]);
    assert_eq!(cluster.settle().1, MAX_PODS);
    assert!(
        cluster.problems[0].contains("at most 100 pods"),
        "{:?}",
        cluster.problems
    );
    cluster.apply(workload("Deployment", 1_000_000, "b"));
    for _ in 0..4 {
        cluster.pass();
        assert_eq!(cluster.all("Pod").count(), MAX_PODS);
        cluster.run_kubelets();
    }
    assert_eq!(cluster.images().matches('b').count(), 2);
}

#[test]
fn a_workload_that_cannot_run_is_reported_with_its_field() {
    for (parent, field, value, expected) in [
        ("/spec", "replicas", json!(-1), "spec.replicas: -1"),
        (
            "/spec",
            "template",
            json!("text"),
            "containers: at least one",
        ),
        (
            "/spec/template/metadata",
            "labels",
            json!({"app": "other"}),
            "spec.selector: does not match",
        ),
        (
            "/spec/template/spec",
            "volumes",
            json!(7),
            "spec.template: spec.volumes",
        ),
        (
            "/spec/template/spec",
            "serviceAccountName",
            json!("x"),
            "there is no ServiceAccount app/x",
        ),
        (
            "/spec/template/spec",
            "nodeSelector",
            json!({"gpu": "yes"}),
            "nodeSelector: matches no node",
        ),
        (
            "/spec/template/spec",
            "nodeName",
            json!("node-z"),
            "there is no Node node-z",
        ),
    ] {
        let mut object = workload("StatefulSet", 1, "a");
        object.pointer_mut(parent).unwrap()[field] = value;
        let mut cluster = Snapshot::with([object]);
        cluster.settle();
        assert!(
            cluster.problems.concat().contains(expected),
            "{expected}: {:?}",
            cluster.problems
        );
    }
}

#[test]
fn a_pod_that_a_user_applied_is_scheduled_and_never_adopted() {
    let pod = yaml("{kind: Pod, metadata: {name: web-0, namespace: app, labels: {app: web},
      ownerReferences: [{kind: StatefulSet, name: web, uid: gone}]}, spec: {nodeSelector: {kubernetes.io/hostname: node-b}}}");
    let mut cluster = Snapshot::with([pod, workload("StatefulSet", 1, "a")]);
    cluster.settle();
    assert_eq!(
        cluster.problems,
        ["StatefulSet app/web: Pod app/web-0 exists and is not owned by it"]
    );
    cluster.delete(&Key::new("StatefulSet", "app", "web"));
    cluster.settle();
    assert_eq!(cluster.column("Pod", "/spec/nodeName"), ["node-b"]);
}

#[test]
fn services_get_free_addresses_of_their_families() {
    let service = |name: &str, spec: Value| json!({"kind": "Service", "metadata": {"name": name, "namespace": "app"}, "spec": spec});
    let assigned = |spec: &str, others: Vec<Value>| {
        let mut cluster = Snapshot::with([vec![service("web", yaml(spec))], others].concat());
        cluster.settle();
        let spec = &cluster.objects[&Key::new("Service", "app", "web")]["spec"];
        serde_json::from_value::<Option<Vec<std::net::IpAddr>>>(spec["clusterIPs"].clone()).unwrap()
    };
    for (spec, expected) in [
        ("{}", &[4][..]),
        ("{ipFamilies: [IPv6]}", &[6]),
        ("{ipFamilyPolicy: PreferDualStack}", &[4, 6]),
        ("{ipFamilies: [IPv6, IPv4]}", &[6, 4]),
        ("{clusterIP: None}", &[]),
        ("{type: ExternalName}", &[]),
    ] {
        let addresses = assigned(spec, vec![]).unwrap_or_default();
        let families: Vec<u8> = addresses
            .iter()
            .map(|ip| if ip.is_ipv4() { 4 } else { 6 })
            .collect();
        assert_eq!(families, expected, "{spec}");
    }
    let first = assigned("{}", vec![]).unwrap();
    let other = service("other", json!({"clusterIP": first[0]}));
    assert_ne!(assigned("{}", vec![other]).unwrap(), first);
}

#[test]
fn a_namespace_is_created_on_first_use_and_deleted_with_its_objects() {
    let mut cluster = Snapshot::with([workload("Deployment", 1, "a"), yaml(WAYPOINT)]);
    cluster.settle();
    assert_eq!(
        cluster.column("Namespace", "/metadata/name"),
        ["app", "default"]
    );
    cluster.delete(&Key::new("Namespace", "", "app"));
    reconcile(&mut cluster, &["app".to_owned()], Cluster::First, "roots");
    cluster.pass();
    cluster.settle();
    assert!(
        cluster
            .objects
            .keys()
            .all(|key| key.namespace != "app" && key.name != "app")
    );
}

#[test]
fn a_gateway_gets_a_waypoint_unless_it_is_deployed_manually() {
    let mut cluster = Snapshot::with([yaml(WAYPOINT)]);
    cluster.settle();
    assert_eq!(cluster.images(), "culvert/waypoint");
    assert_eq!(
        cluster.column("ConfigMap", "/data/root-cert.pem"),
        ["roots"]
    );
    let address = text(&cluster.statuses["Gateway app/wp"], "/addresses/0/value");
    assert_eq!(cluster.column("Service", "/spec/clusterIP"), [address]);
    cluster.delete(&Key::new("Gateway", "app", "wp"));
    cluster.settle();
    assert_eq!(cluster.all("Pod").chain(cluster.all("Service")).count(), 0);

    let mut manual = yaml(WAYPOINT);
    manual["status"] = json!({"addresses": [{"type": "IPAddress", "value": "10.96.0.9"}]});
    cluster.apply(manual);
    cluster.settle();
    assert_eq!(cluster.images(), "");
    let programmed = |cluster: &Snapshot| {
        text(&cluster.statuses["Gateway app/wp"], "/conditions/0/status").to_owned()
    };
    assert_eq!(programmed(&cluster), "False");
    cluster.apply(yaml(
        "{kind: Pod, spec: {containers: [{name: proxy, image: culvert/waypoint}]},
          metadata: {name: own, namespace: app, labels: {gateway.networking.k8s.io/gateway-name: wp}}}",
    ));
    cluster.settle();
    assert_eq!(programmed(&cluster), "True");
}
