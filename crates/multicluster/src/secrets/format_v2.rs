// SPDX-License-Identifier: Apache-2.0
//! Storage format version 2: a remote Secret as the second release created it. See `tests/fixtures/v2/README.md`.

use super::*;
use crate::kubeconfig::Target;

fn stored_link() -> Link {
    let stored = include_str!("../../tests/fixtures/v2/remote-secret.json");
    let secret = cluster::read_object(Kind::Secret, stored).unwrap();

    let mut secrets = RemoteSecrets::new(
        "istio-system".into(),
        "Kubernetes".into(),
        Directories::Refused,
    );
    secrets.apply(Event::Applied(secret));

    let [link] = secrets.links().try_into().unwrap();
    link
}

#[test]
fn the_secret_links_its_cluster() {
    let link = stored_link();

    assert_eq!(link.refused, None);
    assert_eq!(link.cluster, "Kubernetes-2");
    assert_eq!(link.secret, "istio-system/istio-remote-secret-kubernetes-2");
    assert_eq!(link.kubeconfig.unwrap().server(), "https://10.77.0.21:6443");
}

#[test]
fn the_secret_gives_the_credentials() {
    let Target::Server(_, credentials) = stored_link().kubeconfig.unwrap().0 else {
        panic!("a directory");
    };

    assert_eq!(credentials.roots.len(), 1);
    assert!(credentials.token.unwrap().ends_with("mVNVI2d1SGR8kSNA"));
}
