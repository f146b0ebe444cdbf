// SPDX-License-Identifier: Apache-2.0
//! Azure: adds IP configurations to the interfaces of the virtual machines and scale sets of one resource group.
//!
//! As in Cilium, no interface is created and no address is released. Resource IDs ignore case, and are kept in lower case.

mod identity;
mod model;
mod resource_manager;

use std::collections::BTreeMap;

use ipam_core::Mode;
use ipnet::IpNet;
use serde_json::{Value, json};

pub use self::identity::{CredentialSource, Instance, Metadata};
use self::model::{NetworkInterface, ScaleSet, Usage, VirtualNetwork};
pub use self::resource_manager::ClientConfig;
use self::resource_manager::ResourceManager;
use crate::client::{Cause, Error};
use crate::inventory::{Interface, Limits, Networks, Quantity};
use crate::{Provider, Scope};

// The API versions.
const NETWORK: &str = "api-version=2026-07-01";
const COMPUTE: &str = "api-version=2026-04-01";
const SCALE_SET_NETWORK: &str = "api-version=2018-10-01";

const SCALE_SETS: &str = "/providers/microsoft.compute/virtualmachinescalesets";
const ADDRESSES_PER_INTERFACE: u64 = 256;

/// A client of Azure Resource Manager.
pub struct Azure {
    manager: ResourceManager,
    /// The resource group's ID.
    group: String,
}

impl Azure {
    pub fn new(config: ClientConfig) -> Self {
        let group = format!(
            "/subscriptions/{}/resourcegroups/{}",
            config.subscription, config.resource_group
        );
        Self {
            group: group.to_lowercase(),
            manager: ResourceManager::new(config),
        }
    }

    async fn list_interfaces(
        &self,
        instance: Option<&str>,
    ) -> Result<Vec<NetworkInterface>, Error> {
        let Self { manager, group } = self;
        let of_scale_set = async |id: &str| {
            manager
                .list(
                    "Interfaces.ListScaleSet",
                    &format!("{id}/networkInterfaces?{SCALE_SET_NETWORK}"),
                )
                .await
        };
        if let Some(instance) =
            instance.filter(|id| id.starts_with(&format!("{group}{SCALE_SETS}/")))
        {
            return of_scale_set(instance).await;
        }

        let mut all = manager
            .list(
                "Interfaces.List",
                &format!("{group}/providers/Microsoft.Network/networkInterfaces?{NETWORK}"),
            )
            .await?;
        if instance.is_none() {
            let sets: Vec<ScaleSet> = manager
                .list("ScaleSets.List", &format!("{group}{SCALE_SETS}?{COMPUTE}"))
                .await?;
            for set in sets.iter().filter(|set| set.owns_interfaces()) {
                all.extend(of_scale_set(&set.id).await?);
            }
        }
        Ok(all)
    }

    /// A scale set's interface is changed through its machine's model.
    async fn grow_in_scale_set(&self, machine: &str, name: &str, count: u64) -> Result<(), Error> {
        let edit = |machine: &mut Value| {
            // Sending it back would need the right to read the image's gallery.
            if let Some(Value::Object(storage)) = machine.pointer_mut("/properties/storageProfile")
            {
                storage.remove("imageReference");
            }
            let interfaces = machine
                .pointer_mut(
                    "/properties/networkProfileConfiguration/networkInterfaceConfigurations",
                )?
                .as_array_mut()?;
            let interface = interfaces.iter_mut().find(|it| {
                it["name"]
                    .as_str()
                    .is_some_and(|it| it.eq_ignore_ascii_case(name))
            })?;
            add_configurations(interface, count, json!({}))
        };
        self.manager
            .update("ScaleSetVMs.Update", &format!("{machine}?{COMPUTE}"), edit)
            .await
    }
}

impl Provider for Azure {
    const MODE: Mode = Mode::Azure;
    const NAME: &'static str = "Azure";

    async fn interfaces(&self, instance: Option<&str>) -> Result<Vec<Interface>, Error> {
        let mut listed = self.list_interfaces(instance).await?;
        // Azure has no device index.
        listed
            .sort_by_cached_key(|interface| (!interface.is_primary(), interface.id.to_lowercase()));
        let mut interfaces = Vec::from_iter(listed.into_iter().filter_map(NetworkInterface::parse));
        let mut counts = BTreeMap::<String, u32>::new();
        for attachment in interfaces
            .iter_mut()
            .filter_map(|interface| interface.attachment.as_mut())
        {
            let count = counts.entry(attachment.instance_id.clone()).or_default();
            attachment.index = *count;
            *count += 1;
        }
        Ok(interfaces)
    }

    async fn networks(&self, scope: &Scope<'_>) -> Result<Networks, Error> {
        let mut networks = Networks::default();
        for id in &scope.vpcs {
            let network: VirtualNetwork = self
                .manager
                .get("VirtualNetworks.Get", &format!("{id}?{NETWORK}"))
                .await?;
            let usages: Vec<Usage> = self
                .manager
                .list(
                    "VirtualNetworks.ListUsage",
                    &format!("{id}/usages?{NETWORK}"),
                )
                .await?;
            network.add_to(&mut networks, &usages);
        }
        Ok(networks)
    }

    async fn limits(&self, _instance_type: &str) -> Result<Limits, Error> {
        Ok(Limits {
            interfaces: 0,
            ipv4_per_interface: ADDRESSES_PER_INTERFACE,
            supports_prefixes: false,
        })
    }

    async fn assign(&self, id: &str, quantity: Quantity) -> Result<Vec<IpNet>, Error> {
        let Quantity::Addresses(count) = quantity else {
            return Err(Cause::Unsupported.of("assigning prefixes"));
        };
        let version = match id.split_once("/networkinterfaces/") {
            Some((machine, name)) if machine.contains(SCALE_SETS) => {
                self.grow_in_scale_set(machine, name, count).await?;
                SCALE_SET_NETWORK
            }
            _ => {
                let edit = |interface: &mut Value| {
                    add_configurations(
                        interface,
                        count,
                        json!({"privateIPAllocationMethod": "Dynamic"}),
                    )
                };
                self.manager
                    .update(
                        "Interfaces.CreateOrUpdate",
                        &format!("{id}?{NETWORK}"),
                        edit,
                    )
                    .await?;
                NETWORK
            }
        };

        let updated: NetworkInterface = self
            .manager
            .get("Interfaces.Get", &format!("{id}?{version}"))
            .await?;
        Ok(updated
            .parse()
            .map(|interface| interface.cidrs)
            .unwrap_or_default())
    }
}

/// Appends IP configurations with these further properties to an interface. It is JSON, because an update must send
/// back every field.
fn add_configurations(interface: &mut Value, count: u64, mut properties: Value) -> Option<()> {
    let configurations = interface
        .pointer_mut("/properties/ipConfigurations")?
        .as_array_mut()?;
    let position = configurations
        .iter()
        .position(|it| it["properties"]["primary"] == true);
    let primary = configurations
        .get_mut(position.unwrap_or(0))?
        .get_mut("properties")?
        .as_object_mut()?;
    // Optional while it is the only one.
    primary.insert("primary".into(), true.into());

    properties["privateIPAddressVersion"] = "IPv4".into();
    properties["subnet"] = primary.get("subnet")?.clone();
    // All configurations of an interface must be in the same groups.
    if let Some(groups) = primary.get("applicationSecurityGroups") {
        properties["applicationSecurityGroups"] = groups.clone();
    }
    configurations.extend((0..count).map(|_| json!({"name": format!("Cilium-{:016x}", rand::random::<u64>()), "properties": properties})));
    Some(())
}
