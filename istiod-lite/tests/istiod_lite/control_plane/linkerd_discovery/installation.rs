// SPDX-License-Identifier: Apache-2.0
//! What an installation keeps after a takeover: its values, its machines, and answers that equal Linkerd's.

use linkerd2_proxy_api::inbound::PortSpec;

use super::*;

fn values(yaml: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"namespace": "linkerd", "name": "linkerd-config"}, "data": {"values": yaml}})
}

fn port_of(workload: &str) -> PortSpec {
    PortSpec {
        workload: workload.to_owned(),
        port: 8080,
    }
}

fn slice(endpoints: Value) -> Value {
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"namespace": "shop", "name": "cart", "labels": {"kubernetes.io/service-name": "cart"}},
        "addressType": "IPv4", "ports": [{"name": "a", "port": 8080}], "endpoints": endpoints,
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn the_default_policy_follows_the_last_valid_values() {
    let mut mesh =
        Mesh::start(&[("values.json", values("proxy: {defaultInboundPolicy: deny}"))]).await;
    let mut policies = mesh
        .inbound
        .watch_port(port_of("shop:web"))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(next(&mut policies).await.labels["name"], "deny");

    mesh.server.put(
        "values.json",
        &values("proxy: {defaultInboundPolicy: dney}"),
    );
    page_with(&mesh.server, "/debug/linkerd", "proxy.defaultInboundPolicy").await;
    mesh.server.remove("values.json");
    page_with(&mesh.server, "/debug/linkerd", "was deleted").await;

    mesh.server.put(
        "values.json",
        &values("proxy: {defaultInboundPolicy: all-authenticated}"),
    );
    assert_eq!(
        next(&mut policies).await.labels["name"],
        "all-authenticated"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_transparent_mode_keeps_the_applications_port() {
    let transparent = values("proxy: {outboundTransportMode: transparent}");
    let mut mesh = Mesh::start(&[
        ("values.json", transparent),
        ("cart.json", cart()),
        ("1.json", with_sidecar(cart_pod(1, "a"))),
    ])
    .await;

    assert_eq!(
        change(&mut mesh.endpoints(CART).await.unwrap()).await,
        "add 10.77.2.1:8080 cart h2"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sidecar_without_a_certificate_gets_the_policies_of_its_namespace() {
    let issuer = Issuer::new("root");
    let server = issuer
        .start(&[(
            "web.json",
            with_sidecar(pod("shop", "web", "web", "a", "web-1", "127.0.0.1")),
        )])
        .await;
    page_with(&server, "/ready", "200 OK").await;
    let sidecar = Sidecar::new(&server, &issuer.anchor);
    let mut client = InboundServerPoliciesClient::new(sidecar.discovery(sidecar.addresses.policy));

    client.get_port(port_of("shop:web")).await.unwrap();
    assert_eq!(
        client
            .get_port(port_of("bank:web"))
            .await
            .unwrap_err()
            .code(),
        Code::PermissionDenied
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_with_any_spiffe_id_reads_the_namespace_of_its_external_workload() {
    const ID: &str = "spiffe://root.linkerd.cluster.local/machine";
    let spec = json!({"meshTLS": {"identity": ID, "serverName": "machine.cluster.local"}, "workloadIPs": [{"ip": "10.77.9.1"}], "ports": [{"port": 8080}]});
    let issuer = Issuer::new("root");
    let server = issuer
        .start(&[(
            "machine.json",
            object(
                "workload.linkerd.io/v1beta1",
                "ExternalWorkload",
                "machine",
                spec,
            ),
        )])
        .await;

    let mut machine = Sidecar::new(&server, &issuer.anchor);
    machine.chain = issuer.sign_uri(ID, &machine.key);
    let mut client = InboundServerPoliciesClient::new(machine.discovery(machine.addresses.policy));
    let own =
        |namespace| port_of(&json!({"ns": namespace, "external_workload": "machine"}).to_string());

    client.get_port(own("shop")).await.unwrap();
    assert_eq!(
        client.get_port(own("bank")).await.unwrap_err().code(),
        Code::PermissionDenied
    );
    DestinationClient::new(machine.discovery(machine.addresses.destination))
        .get(lookup(CART))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoints_follow_the_hints_and_host_names_of_their_slice() {
    let endpoint = |ip, zone| json!({"addresses": [ip], "hostname": zone, "hints": {"forZones": [{"name": zone}]}});
    let hinted = slice(json!([
        endpoint("10.77.9.1", "east"),
        endpoint("10.77.9.2", "west")
    ]));
    let mut mesh = Mesh::start(&[
        ("a.json", node("a", "east")),
        ("cart.json", cart()),
        ("slice.json", hinted),
    ])
    .await;

    assert_eq!(
        change(&mut mesh.endpoints(CART).await.unwrap()).await,
        "add 10.77.9.1:8080"
    );
    assert_eq!(
        change(&mut mesh.endpoints(&format!("west.{CART}")).await.unwrap()).await,
        "add 10.77.9.2:8080"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirrored_service_has_no_plaintext_endpoint() {
    let mirrored = annotated(
        slice(json!([{"addresses": ["10.77.9.1"]}])),
        json!({"mirror.linkerd.io/remote-gateway-identity": "gateway"}),
    );
    let mut mesh = Mesh::start(&[("cart.json", cart()), ("slice.json", mirrored)]).await;

    assert_eq!(
        change(&mut mesh.endpoints(CART).await.unwrap()).await,
        "none, exists: true"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_port_leads_to_its_pod_over_tls() {
    let mut agent = with_sidecar(cart_pod(1, "a"));
    agent["spec"]["containers"][0]["ports"] = json!([{"containerPort": 8080, "hostPort": 7777}]);
    agent["status"]["hostIP"] = "10.77.0.1".into();
    let mut mesh = Mesh::start(&[("1.json", agent)]).await;

    let profile = next(&mut mesh.profiles("10.77.0.1:7777").await).await;
    assert_eq!(
        describe(&profile.endpoint.unwrap()),
        "10.77.2.1:8080 cart h2 4143"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_gets_its_own_routes_and_the_services_whatever_the_ports_name() {
    let mut service = cart();
    service["metadata"]["namespace"] = "bank".into();
    service["spec"]["ports"][0]["name"] = "tcp".into();
    let [producer, consumer, other] = ["bank", "shop", "other"].map(|namespace| {
        let parent = json!({"group": "core", "kind": "Service", "namespace": "bank", "name": "cart", "port": 80});
        let mut route = object(GATEWAY_API, "HTTPRoute", namespace, json!({"parentRefs": [parent]}));
        route["metadata"]["namespace"] = namespace.into();
        route
    });
    let mut mesh = Mesh::start(&[
        ("cart.json", service),
        ("1.json", producer),
        ("2.json", consumer),
        ("3.json", other),
    ])
    .await;

    let routes = http_routes(mesh.protocol("10.96.0.5:80").await);
    let names = Vec::from_iter(routes.iter().map(|route| named(&route.metadata)));
    assert_eq!(
        names,
        ["bank", "shop"].map(|name| format!("gateway.networking.k8s.io HTTPRoute {name}"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_of_release_2_14_names_the_service_to_its_waypoint_by_an_override() {
    let [(_, mut instance), gateway, ..] = waypoint_manifests();
    instance["metadata"]["labels"]["networking.istio.io/tunnel"] = "http".into();
    let mut service = cart();
    service["metadata"]["labels"] = json!({"istio.io/use-waypoint": "gate"});
    let old = annotated(
        with_sidecar(cart_pod(1, "a")),
        json!({"linkerd.io/proxy-version": "stable-2.14.10"}),
    );
    let mut mesh = Mesh::start(&[
        gateway,
        ("gate-pod.json", instance),
        ("cart.json", service),
        ("1.json", old),
    ])
    .await;

    let request = GetDestination {
        context_token: "shop:cart-1".to_owned(),
        ..lookup(CART)
    };
    let mut endpoints = mesh.destination.get(request).await.unwrap().into_inner();
    assert_eq!(
        change(&mut endpoints).await,
        format!("add 10.77.1.9:4143 gate 4143 {CART}")
    );
}
