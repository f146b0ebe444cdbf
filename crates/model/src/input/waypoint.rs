// SPDX-License-Identifier: Apache-2.0
//! The labels and annotations that configure an object's use of a waypoint.

pub(crate) mod binding;
pub(crate) mod status;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::restriction;

use crate::object::{Labels, NamespacedName, annotation, label, parse_bool};
use crate::wellknown;

/// The value of an object's `istio.io/use-waypoint` label.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub(crate) enum WaypointChoice {
    /// No label: the namespace's waypoint applies.
    #[default]
    Unset,
    /// `none`: no waypoint, even if the namespace has one.
    None,
    /// A specific waypoint.
    Named {
        /// The Gateway's name.
        name: String,
        /// The Gateway's namespace. Defaults to the object's.
        namespace: Option<String>,
    },
}

impl WaypointChoice {
    /// Parses the labels of a Service, Pod or Namespace. As in Istio, an empty name matches no Gateway and does not
    /// fall back to the namespace's waypoint.
    pub(crate) fn parse(labels: &Labels) -> Self {
        match labels.get(wellknown::USE_WAYPOINT).map(String::as_str) {
            None => Self::Unset,
            Some("none") => Self::None,
            Some(name) => Self::Named {
                name: name.to_owned(),
                namespace: labels
                    .get(wellknown::USE_WAYPOINT_NAMESPACE)
                    .filter(|namespace| !namespace.is_empty())
                    .cloned(),
            },
        }
    }

    /// The Gateway that this refers to for an object in `namespace`, if any.
    pub(crate) fn gateway(&self, namespace: &str) -> Option<NamespacedName> {
        match self {
            Self::Unset | Self::None => None,
            Self::Named {
                name,
                namespace: other,
            } => Some(NamespacedName::new(
                other.as_deref().unwrap_or(namespace),
                name.as_str(),
            )),
        }
    }
}

/// A canary waypoint, which gets a percentage of the connections. The primary waypoint gets the rest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Canary {
    /// The Gateway's name.
    pub name: String,
    /// The Gateway's namespace. Defaults to the object's.
    pub namespace: Option<String>,
    /// Its weight in percent, or the invalid text.
    pub weight: Result<u32, String>,
}

impl Canary {
    /// Parses the labels and the annotation of a Service, ServiceEntry or Namespace.
    pub(crate) fn parse(meta: &ObjectMeta) -> Option<Self> {
        let labels = meta.labels.as_ref()?;
        let non_empty = |key| labels.get(key).filter(|value| !value.is_empty()).cloned();
        let name = non_empty(wellknown::CANARY_WAYPOINT).filter(|name| name != "none")?;
        let weight = annotation(meta, wellknown::CANARY_WEIGHT).unwrap_or("0");
        let percent = weight.parse().ok().filter(|percent| *percent <= 100);
        Some(Self {
            name,
            namespace: non_empty(wellknown::CANARY_WAYPOINT_NAMESPACE),
            weight: percent.ok_or_else(|| weight.to_owned()),
        })
    }

    /// The Gateway that this refers to for an object in `namespace`.
    pub(crate) fn gateway(&self, namespace: &str) -> NamespacedName {
        let namespace = self.namespace.as_deref().unwrap_or(namespace);
        NamespacedName::new(namespace, self.name.as_str())
    }
}

/// Whether a pod accepts traffic that bypasses its waypoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bypass {
    /// It accepts such traffic.
    Allowed,
    /// It denies such traffic.
    Denied,
}

impl Bypass {
    /// Parses the annotation, or else the label, of a Pod, Service or Namespace. Any value other than false requires
    /// the waypoint.
    pub fn parse(meta: &ObjectMeta) -> Option<Self> {
        let key = wellknown::REQUIRE_WAYPOINT;
        let value = annotation(meta, key).or_else(|| label(meta, key));
        let is_required = is_switched_on(value, restriction::in_metadata(meta, key))?;
        Some(if is_required {
            Self::Denied
        } else {
            Self::Allowed
        })
    }

    /// The effective setting of a pod. Precedence: the pod, its services, its namespace, the mesh. Among the services,
    /// one `Denied` wins.
    pub(crate) fn for_pod(
        own: Option<Self>,
        services: impl IntoIterator<Item = Option<Self>>,
        namespace: Option<Self>,
        mesh: Option<Self>,
    ) -> Self {
        let services = services.into_iter().flatten();
        own.or_else(|| services.max_by_key(|bypass| *bypass == Self::Denied))
            .or(namespace)
            .or(mesh)
            .unwrap_or(Self::Allowed)
    }
}

/// Parses the label that sends ingress traffic through the waypoint. Any value other than false does.
pub(crate) fn parse_ingress_use(labels: &Labels) -> Option<IngressUse> {
    let key = wellknown::INGRESS_USE_WAYPOINT;
    let value = labels.get(key).map(String::as_str);
    let is_used = is_switched_on(value, restriction::resembling([labels], key))?;
    Some(if is_used {
        IngressUse::Waypoint
    } else {
        IngressUse::Direct
    })
}

/// Whether a restriction is on: only `false` under its exact key turns it off. A misspelt key can only turn it on.
fn is_switched_on<'m>(
    value: Option<&str>,
    mut misspelt: impl Iterator<Item = (&'m str, &'m str)>,
) -> Option<bool> {
    let is_on = |value: &str| parse_bool(value) != Some(false);
    match value {
        Some(value) => Some(is_on(value)),
        None => misspelt.any(|(_, value)| is_on(value)).then_some(true),
    }
}

/// How ingress gateways reach a service that has a waypoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IngressUse {
    /// Through the waypoint.
    Waypoint,
    /// Straight to its endpoints.
    Direct,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_specific_setting_wins_and_one_service_can_deny() {
        use Bypass::{Allowed, Denied};
        let check = |own, services: &[_], namespace, mesh, expected| {
            let actual = Bypass::for_pod(own, services.iter().copied(), namespace, mesh);
            assert_eq!(
                actual, expected,
                "{own:?} {services:?} {namespace:?} {mesh:?}"
            );
        };
        check(None, &[], None, None, Allowed);
        check(None, &[], None, Some(Denied), Denied);
        check(None, &[None], Some(Allowed), Some(Denied), Allowed);
        check(None, &[Some(Allowed)], Some(Denied), None, Allowed);
        check(
            None,
            &[Some(Allowed), Some(Denied), None],
            Some(Allowed),
            None,
            Denied,
        );
        check(None, &[Some(Denied), Some(Allowed)], None, None, Denied);
        check(
            Some(Allowed),
            &[Some(Denied)],
            Some(Denied),
            Some(Denied),
            Allowed,
        );
        check(
            Some(Denied),
            &[Some(Allowed)],
            Some(Allowed),
            Some(Allowed),
            Denied,
        );
    }

    #[test]
    fn only_explicit_false_lets_ingress_traffic_skip_the_waypoint() {
        for (key, value, expected) in [
            (
                "istio.io/ingress-use-waypoint",
                "false",
                Some(IngressUse::Direct),
            ),
            (
                "istio.io/ingress-use-waypoint",
                "yes",
                Some(IngressUse::Waypoint),
            ),
            (
                "istio.io/ingres-use-waypoint",
                "true",
                Some(IngressUse::Waypoint),
            ),
            ("istio.io/ingres-use-waypoint", "false", None),
            ("istio.io/use-waypoint", "true", None),
        ] {
            let labels = [(key.to_owned(), value.to_owned())].into();
            assert_eq!(parse_ingress_use(&labels), expected, "{key}={value}");
        }
    }

    #[test]
    fn only_explicit_false_allows_bypass() {
        let parse = |value: &str| {
            let annotations = [(wellknown::REQUIRE_WAYPOINT.to_owned(), value.to_owned())];
            Bypass::parse(&ObjectMeta {
                annotations: Some(annotations.into()),
                ..ObjectMeta::default()
            })
        };
        for (value, expected) in [
            ("true", Bypass::Denied),
            ("yes", Bypass::Denied),
            ("", Bypass::Denied),
            ("no", Bypass::Denied),
            ("false", Bypass::Allowed),
            ("0", Bypass::Allowed),
        ] {
            assert_eq!(parse(value), Some(expected), "{value:?}");
        }
        assert_eq!(Bypass::parse(&ObjectMeta::default()), None);
    }
}
