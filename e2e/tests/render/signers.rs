// SPDX-License-Identifier: Apache-2.0
//! The values of external signers. `.ci/full pki` runs their defaults.

use anyhow::Result;

use super::{changes, helm};

const ISTIOD: &str = "Deployment istio-system/istiod /spec/template/spec";
const ZTUNNEL: &str = "DaemonSet istio-system/ztunnel /spec/template/spec";

#[test]
fn the_address_of_istio_csr_reaches_ztunnel_and_the_control_plane() -> Result<()> {
    let changed = changes(
        &helm(&[])?,
        &helm(&[
            "signer.type=istio-csr",
            "signer.istioCsr.address=csr.pki.svc:443",
        ])?,
    );
    assert_eq!(
        changed[&format!("{ZTUNNEL}/containers/istio-proxy/env/CA_ADDRESS/value")],
        "csr.pki.svc:443"
    );
    assert_eq!(
        changed[&format!("{ISTIOD}/containers/discovery/env/EXTERNAL_CA_ADDRESS")]["value"],
        "csr.pki.svc:443"
    );
    Ok(())
}

#[test]
fn the_sockets_of_an_existing_spire_are_mounted() -> Result<()> {
    let values = "signer.type=spire,signer.spire.adminSocket=/run/admin/a.sock,signer.spire.csiDriver=csi.example,signer.spire.socketName=w.sock";
    let changed = changes(&helm(&[])?, &helm(&[values])?);
    let at = |object: &str, path: &str| &changed[&format!("{object}/{path}")];

    assert_eq!(
        at(ZTUNNEL, "volumes/spire-admin")["hostPath"]["path"],
        "/run/admin"
    );
    assert_eq!(
        at(ZTUNNEL, "containers/istio-proxy/env/SPIRE_ADMIN_SOCKET")["value"],
        "/var/run/spire-admin/a.sock"
    );
    assert_eq!(at(ISTIOD, "volumes/spire")["csi"]["driver"], "csi.example");
    assert_eq!(
        at(ISTIOD, "containers/discovery/env/SPIRE_SOCKET")["value"],
        "/var/run/secrets/workload-spiffe-uds/w.sock"
    );
    Ok(())
}
