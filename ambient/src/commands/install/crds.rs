// SPDX-License-Identifier: Apache-2.0
//! Decides which CRDs to write. One that another tool has created or changed is never replaced, and none is downgraded.

use chart::VERSION;
use serde_json::Value;

use super::objects::{self, FIELD_MANAGER, Id, Live, MANAGED_BY, OWNER};
use super::platform::version_numbers;
use crate::client::admin::Error;
use crate::client::kubectl::Cluster;
use crate::json::parse_leniently;
use crate::output::note;

pub(super) const KIND: &str = "CustomResourceDefinition";
pub(super) const GATEWAY_API_GROUP: &str = "gateway.networking.k8s.io";
/// Only its experimental channel has all the fields that the mesh supports, such as retries.
const GATEWAY_API_VERSION: &str = "v1.6.0";
const BUNDLE_VERSION: &str = "gateway.networking.k8s.io/bundle-version";
const CHANNEL: &str = "gateway.networking.k8s.io/channel";
const EXPERIMENTAL: &str = "experimental";
const TLS_ROUTES: &str = "tlsroutes.gateway.networking.k8s.io";
const INSTALLED_BY: &str = "culvert.io/version";

/// Those of the chart's CRDs that may be written.
pub(super) fn of_chart(cluster: &Cluster, mut crds: Vec<Value>) -> Result<Vec<Value>, Error> {
    let mut kept = objects::existing(cluster, &Vec::from_iter(crds.iter().map(Id::of)))?;
    kept.retain(|crd| !is_ours(crd) || version(crd, INSTALLED_BY) > version_numbers(VERSION));
    if let Some(first) = kept.first() {
        note(format_args!(
            "keeping {} CRDs of another tool or a newer release, such as {}",
            kept.len(),
            first.metadata.name
        ));
    }

    crds.retain(|crd| !kept.iter().any(|kept| kept.id() == Id::of(crd)));
    for crd in &mut crds {
        crd["metadata"]["annotations"][INSTALLED_BY] = VERSION.into();
    }
    Ok(crds)
}

/// All of the Gateway API's CRDs or none, because its releases and channels must not be mixed.
pub(super) fn of_gateway_api(cluster: &Cluster, source: Option<&str>) -> Result<Vec<Value>, Error> {
    if source == Some("none") {
        return Ok(Vec::new());
    }
    let ids = |names: Vec<String>| {
        Vec::from_iter(
            names
                .iter()
                .map(|name| Id::new("apiextensions.k8s.io/v1", KIND, "", name)),
        )
    };
    let mut names = cluster.names(&["customresourcedefinitions"])?;
    names.retain(|name| name.ends_with(GATEWAY_API_GROUP));
    let installed = objects::existing(cluster, &ids(names))?;
    if let Some(foreign) = installed.iter().find(|crd| !is_ours(crd)) {
        report_kept(foreign);
        return Ok(Vec::new());
    }

    let mut crds = read_gateway_api(cluster, source)?;
    let Some(new) = crds.first().map(parse_leniently::<Live>) else {
        return Err(Error::new(
            "--gateway-api",
            format_args!("it has no CRD of {GATEWAY_API_GROUP}"),
        ));
    };
    if let Some(newer) = installed.iter().find(|old| is_downgrade(old, &new)) {
        report_kept(newer);
        return Ok(Vec::new());
    }
    crds.iter_mut().for_each(objects::mark_as_ours);
    Ok(crds)
}

/// The Gateway API validates TLSRoutes with a function of CEL that Kubernetes has only since 1.31.
pub(super) fn omit_unsupported(crds: &mut Vec<Value>, kubernetes_version: &str) {
    let position = crds.iter().position(|crd| Id::of(crd).name == TLS_ROUTES);
    if let Some(position) = position
        && version_numbers(kubernetes_version) < [1, 31, 0]
    {
        crds.remove(position);
        note(
            "warning: leaving out TLSRoute, which needs Kubernetes 1.31; `ambient upgrade` adds it then",
        );
    }
}

/// The CRDs that only `ambient` has written.
pub(super) fn owned(cluster: &Cluster) -> Result<Vec<Id>, Error> {
    let listed = cluster.list(&[
        "customresourcedefinitions",
        "--show-managed-fields",
        &format!("--selector={MANAGED_BY}={OWNER}"),
    ])?;
    Ok(listed
        .iter()
        .map(parse_leniently::<Live>)
        .filter(is_ours)
        .map(|crd| crd.id())
        .collect())
}

/// Our label stays when someone applies another version on top.
fn is_ours(crd: &Live) -> bool {
    let mut writers = crd
        .metadata
        .managed_fields
        .iter()
        .filter(|entry| entry.fields_v1.contains_key("f:spec"));
    crd.is_ours() && writers.all(|entry| entry.manager == FIELD_MANAGER)
}

fn is_downgrade(old: &Live, new: &Live) -> bool {
    version(old, BUNDLE_VERSION) > version(new, BUNDLE_VERSION)
        || is_experimental(old) && !is_experimental(new)
}

fn is_experimental(crd: &Live) -> bool {
    crd.metadata.annotation(CHANNEL) == Some(EXPERIMENTAL)
}

fn version(crd: &Live, annotation: &str) -> [u32; 3] {
    version_numbers(crd.metadata.annotation(annotation).unwrap_or_default())
}

fn report_kept(crd: &Live) {
    let [bundle, channel] =
        [BUNDLE_VERSION, CHANNEL].map(|key| crd.metadata.annotation(key).unwrap_or("unknown"));
    note(format_args!(
        "keeping the cluster's Gateway API: version {bundle}, {channel} channel"
    ));
    if !is_experimental(crd) || version(crd, BUNDLE_VERSION) < version_numbers(GATEWAY_API_VERSION)
    {
        note(format_args!(
            "warning: some fields and kinds of the guides need the {EXPERIMENTAL} channel of {GATEWAY_API_VERSION}"
        ));
    }
}

fn read_gateway_api(cluster: &Cluster, source: Option<&str>) -> Result<Vec<Value>, Error> {
    let mut documents = Vec::new();
    if source.is_none() {
        for yaml in chart::gateway_api() {
            documents.extend(
                chart::documents(yaml)
                    .map_err(|error| Error::new("the Gateway API's CRDs", error))?,
            );
        }
    }

    if documents.is_empty() {
        let url = format!(
            "https://github.com/kubernetes-sigs/gateway-api/releases/download/{GATEWAY_API_VERSION}/{EXPERIMENTAL}-install.yaml"
        );
        let arguments = [
            "create",
            "--dry-run=client",
            "--validate=false",
            "--output=json",
            "--filename",
            source.unwrap_or(&url),
        ];
        let output = cluster
            .run(&arguments, None)
            .map_err(|error| Error::new("--gateway-api", error.cause))?;
        documents = objects::printed(&output)?;
    }
    documents.retain(|document| {
        document["kind"] == KIND && document["spec"]["group"] == GATEWAY_API_GROUP
    });
    Ok(documents)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_gateway_api_is_the_one_that_the_tests_use() {
        let tools = include_str!("../../../../scripts/tools");
        assert!(tools.contains(&format!("GATEWAY_API_VERSION={GATEWAY_API_VERSION}\n")));
    }

    #[test]
    fn an_older_release_or_a_smaller_channel_is_a_downgrade() {
        let crd = |version, channel| {
            parse_leniently(
                &json!({"metadata": {"annotations": {BUNDLE_VERSION: version, CHANNEL: channel}}}),
            )
        };
        let old = crd("v1.6.0", EXPERIMENTAL);
        assert!(is_downgrade(&old, &crd("v1.5.1", EXPERIMENTAL)));
        assert!(is_downgrade(&old, &crd("v1.7.0", "standard")));
        assert!(!is_downgrade(&old, &crd("v1.10.0", EXPERIMENTAL)));
    }
}
