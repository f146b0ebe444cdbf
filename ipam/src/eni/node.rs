// SPDX-License-Identifier: Apache-2.0
//! The agent's AWS settings, and what it derives from them and from the instance metadata.

use anyhow::Context as _;
use ipam_core::Family;
use ipam_core::resource::{CiliumNode, EniSpec};
use ipam_eni::client::Metadata;
use ipam_eni::node::{DEFAULT_PRE_ALLOCATE, gateway, interface_of, vpc_cidrs};
use ops::env_vars::{Reader, Syntax, Variable, variable};
use serde_json::{Value, json};

use super::settings::{self, METADATA_ENDPOINT};
use crate::rest::AddressDetails;

#[rustfmt::skip]
pub(crate) fn variables() -> Vec<Variable> {
    vec![
        METADATA_ENDPOINT,
        variable("CILIUM_IPAM_PRE_ALLOCATE", "8", "Mode eni: how many free addresses the node keeps").flag("ipam-pre-allocate"),
        variable("CILIUM_IPAM_MIN_ALLOCATE", "", "Mode eni: the least number of addresses on the node's interfaces")
            .flag("ipam-min-allocate"),
        variable("CILIUM_IPAM_MAX_ALLOCATE", "", "Mode eni: the number of addresses at which the node gets no more")
            .flag("ipam-max-allocate"),
        variable("CILIUM_ENI_FIRST_INTERFACE_INDEX", "", "Mode eni: interfaces with a lower index are not used for pods")
            .flag("eni-first-interface-index"),
        variable("CILIUM_ENI_SUBNET_IDS", "", "Mode eni: the subnets for new interfaces")
            .flag("eni-subnet-ids").syntax(Syntax::List),
        variable("CILIUM_ENI_SUBNET_TAGS", "", "Mode eni: the tags of the subnets for new interfaces, as KEY=VALUE")
            .flag("eni-subnet-tags").syntax(Syntax::List),
        variable("CILIUM_ENI_SECURITY_GROUPS", "", "Mode eni: the security groups of new interfaces; by default those of the primary interface")
            .flag("eni-security-groups").syntax(Syntax::List),
        variable("CILIUM_ENI_SECURITY_GROUP_TAGS", "", "Mode eni: the tags of the security groups of new interfaces, as KEY=VALUE")
            .flag("eni-security-group-tags").syntax(Syntax::List),
        variable("CILIUM_ENI_EXCLUDE_INTERFACE_TAGS", "", "Mode eni: interfaces with all these tags are not used for pods, as KEY=VALUE")
            .flag("eni-exclude-interface-tags").syntax(Syntax::List),
        variable("CILIUM_ENI_USE_PRIMARY_ADDRESS", "", "Mode eni: give pods the primary addresses of secondary interfaces too; off if unset")
            .flag("eni-use-primary-address").syntax(Syntax::BOOLEAN),
        variable("CILIUM_ENI_DISABLE_PREFIX_DELEGATION", "", "Mode eni: this node gets single addresses only; off if unset")
            .flag("eni-disable-prefix-delegation").syntax(Syntax::BOOLEAN),
        variable("CILIUM_ENI_DELETE_ON_TERMINATION", "", "Mode eni: new interfaces are deleted with the instance; on if unset")
            .flag("eni-delete-on-termination").syntax(Syntax::BOOLEAN),
    ]
}

/// The agent's settings for the mode `eni`.
#[derive(Debug, Clone)]
pub(crate) struct NodeFlags {
    metadata: Metadata,
    pre_allocate: u64,
    min_allocate: Option<u32>,
    max_allocate: Option<u32>,
    eni: EniSpec,
}

impl NodeFlags {
    pub(crate) fn read(reader: &mut Reader<'_>) -> Self {
        Self {
            metadata: settings::metadata(reader),
            pre_allocate: match reader.number::<u32>("CILIUM_IPAM_PRE_ALLOCATE") {
                0 => DEFAULT_PRE_ALLOCATE,
                count => count.into(),
            },
            min_allocate: reader.optional_number("CILIUM_IPAM_MIN_ALLOCATE"),
            max_allocate: reader.optional_number("CILIUM_IPAM_MAX_ALLOCATE"),
            eni: EniSpec {
                first_interface_index: reader.optional_number("CILIUM_ENI_FIRST_INTERFACE_INDEX"),
                subnet_ids: reader.list("CILIUM_ENI_SUBNET_IDS"),
                subnet_tags: settings::tags(reader, "CILIUM_ENI_SUBNET_TAGS"),
                security_groups: reader.list("CILIUM_ENI_SECURITY_GROUPS"),
                security_group_tags: settings::tags(reader, "CILIUM_ENI_SECURITY_GROUP_TAGS"),
                exclude_interface_tags: settings::tags(reader, "CILIUM_ENI_EXCLUDE_INTERFACE_TAGS"),
                use_primary_address: reader.optional_bool("CILIUM_ENI_USE_PRIMARY_ADDRESS"),
                disable_prefix_delegation: reader
                    .optional_bool("CILIUM_ENI_DISABLE_PREFIX_DELEGATION"),
                delete_on_termination: reader.optional_bool("CILIUM_ENI_DELETE_ON_TERMINATION"),
                ..EniSpec::default()
            },
        }
    }

    /// How many free addresses the node keeps.
    pub(crate) fn pre_allocate(&self) -> u64 {
        self.pre_allocate
    }

    /// The fields of the CiliumNode's `spec` that the metadata and the settings give.
    pub(crate) async fn node_spec(&self) -> anyhow::Result<Value> {
        let instance = self.metadata.instance().await;
        let instance = instance.context("the mode eni needs the EC2 instance metadata")?;
        let eni = EniSpec {
            instance_type: instance.instance_type,
            vpc_id: instance.vpc_id,
            availability_zone: instance.availability_zone,
            node_subnet_id: instance.subnet_id,
            ..self.eni.clone()
        };
        let mut ipam = json!({ "pre-allocate": self.pre_allocate });
        for (field, value) in [
            ("min-allocate", self.min_allocate),
            ("max-allocate", self.max_allocate),
        ] {
            if let Some(value) = value {
                ipam[field] = value.into();
            }
        }
        Ok(json!({ "instance-id": instance.id, "eni": eni, "ipam": ipam }))
    }
}

/// Adds the result of [`NodeFlags::node_spec`] to a merge patch for `current`. A map of tags is replaced as a whole.
pub(crate) fn add_spec(patch: &mut Value, spec: &Value, current: &Value) {
    let patch = &mut patch["spec"];
    patch["instance-id"] = spec["instance-id"].clone();
    for part in ["eni", "ipam"] {
        for (field, value) in spec[part].as_object().into_iter().flatten() {
            patch[part][field] = value.clone();
            let old_keys = current["spec"][part][field]
                .as_object()
                .into_iter()
                .flat_map(|old| old.keys());
            for key in old_keys.filter(|key| value.is_object() && value[key].is_null()) {
                patch[part][field][key] = Value::Null;
            }
        }
    }
}

/// Adds the interface of an address to its details, if that is known.
pub(crate) fn describe(node: &CiliumNode, details: &mut AddressDetails) {
    let Some(eni) = interface_of(node, details.ip) else {
        return;
    };
    let family = Family::of(details.ip);
    details.gateway = gateway(eni, family);
    details.cidrs = vpc_cidrs(node);
    details
        .cidrs
        .retain(|cidr| Family::of(cidr.addr()) == family);
    details.master_mac = eni.mac.clone();
    details.interface_number = eni.number.to_string();
}
