// SPDX-License-Identifier: Apache-2.0
//! Offline analysis: the problems that the control plane would report for a set of manifests.

mod simulate;

use std::collections::BTreeMap;

use kinds::ProblemKind;
use kinds::{Diagnostic, Document, Event, Kind, Object, ObjectKey, Severity};

pub use self::simulate::{pod_of, set_default_namespace};
use crate::finding::{self, Code, Finding};
use crate::index::{Index, Startup};
use crate::input::guard::{self, ClosedTraffic};
use crate::input::istio::mesh_config;
use crate::input::istio::mesh_config::MeshConfig;
use crate::input::lints;
use crate::installation::Installation;
use crate::mesh::{Mesh, VipRanges};
use crate::object::NamespacedName;
use crate::status::{Condition, Verdict};

/// An index built from manifests, as the control plane would build it at startup.
#[derive(Debug)]
pub struct Analysis<'d> {
    index: Index,
    documents: BTreeMap<ObjectKey, &'d Document>,
    parse_problems: Vec<Diagnostic>,
}

/// A misconfiguration and the manifest that contains it.
#[derive(Debug)]
pub struct ManifestFinding<'d> {
    pub manifest: &'d Document,
    pub code: Code,
    /// Empty for the whole object.
    pub field: String,
    pub reason: String,
}

/// What `/debug/problems` would list once the manifests are applied to an empty cluster and their workloads run.
pub fn findings(manifests: &[Document], installation: Installation) -> Vec<ManifestFinding<'_>> {
    Deployed::new(manifests, installation).findings(finding::Severity::Warning)
}

/// An index of manifests whose workloads run.
#[derive(Debug)]
pub struct Deployed<'d> {
    index: Index,
    /// The manifest of each object, and the prefix of its fields there.
    origins: BTreeMap<ObjectKey, (&'d Document, &'static str)>,
    /// What is found before an object reaches the index.
    early: Vec<ManifestFinding<'d>>,
}

impl<'d> Deployed<'d> {
    pub fn new(manifests: &'d [Document], installation: Installation) -> Self {
        let mut objects = Vec::new();
        let mut origins = BTreeMap::new();
        let mut early = Vec::from_iter(security_policies(manifests));
        for deployed in manifests.iter().flat_map(simulate::deploy) {
            let manifest = deployed.origin;
            let (object, problems) = parse(&deployed.object);
            if let Some(prefix) = deployed.prefix {
                early.extend(problems.into_iter().map(|problem| {
                    ManifestFinding {
                        manifest,
                        code: Code::InvalidField,
                        field: problem
                            .field
                            .map(|field| format!("{prefix}{field}"))
                            .unwrap_or_default(),
                        reason: problem.reason,
                    }
                }));
                let misplaced = lints::outside_template(&manifest.value, &deployed.object.value);
                early.extend(
                    misplaced
                        .into_iter()
                        .map(|finding| ManifestFinding::new(manifest, "", finding)),
                );
                origins.extend(
                    object
                        .as_ref()
                        .map(|object| (object.key(), (manifest, prefix))),
                );
            }
            objects.extend(object);
        }

        let mut index = empty_index(manifests, installation);
        index.apply(objects.into_iter().map(Event::Applied));
        Self {
            index,
            origins,
            early,
        }
    }

    /// The Secrets and ConfigMaps that the manifests refer to and lack.
    pub fn missing_references(&self) -> Vec<ObjectKey> {
        let secrets = self
            .index
            .referenced_secrets()
            .into_iter()
            .map(|name| name.key(Kind::Secret));
        let bundles = self
            .index
            .referenced_bundles()
            .into_iter()
            .map(|name| name.key(Kind::ConfigMap));
        secrets
            .chain(bundles)
            .filter(|key| !self.origins.contains_key(key))
            .collect()
    }

    pub fn findings(self, lowest: finding::Severity) -> Vec<ManifestFinding<'d>> {
        let located = self.locate(self.index.findings_from(lowest));
        let mut findings = self.early;
        findings.retain(|finding| !finding.is_suppressed());
        findings.extend(located);
        findings
    }

    pub fn index(&self) -> &Index {
        &self.index
    }

    /// See [`Index::enforcement_changes`]. The control plane does not report these.
    pub fn enforcement_changes(&self) -> Vec<ManifestFinding<'d>> {
        self.locate(self.index.enforcement_changes())
    }

    fn locate(&self, by_object: BTreeMap<ObjectKey, Vec<Finding>>) -> Vec<ManifestFinding<'d>> {
        let mut findings = Vec::new();
        for (object, found) in by_object {
            if let Some((manifest, prefix)) = self.origins.get(&object) {
                findings.extend(
                    found
                        .into_iter()
                        .map(|finding| ManifestFinding::new(manifest, prefix, finding)),
                );
            }
        }
        findings.retain(|finding| !finding.is_suppressed());
        findings
    }
}

impl<'d> ManifestFinding<'d> {
    fn new(
        manifest: &'d Document,
        prefix: &str,
        Finding {
            code,
            field,
            reason,
            ..
        }: Finding,
    ) -> Self {
        Self {
            manifest,
            code,
            field: format!("{prefix}{field}"),
            reason,
        }
    }

    /// A Deployment's annotation also counts for its pods, which the index cannot know.
    fn is_suppressed(&self) -> bool {
        let annotations = &self.manifest.value["metadata"]["annotations"];
        let lists = [finding::SUPPRESS, finding::ISTIO_SUPPRESS]
            .into_iter()
            .filter_map(|key| annotations[key].as_str());
        lists
            .flat_map(|list| list.split(','))
            .any(|entry| self.code.is_named_by(entry.trim()))
    }
}

/// The findings of Envoy Gateway's SecurityPolicies among the manifests.
pub fn security_policies(manifests: &[Document]) -> impl Iterator<Item = ManifestFinding<'_>> {
    let findings = manifests.iter().filter_map(|manifest| {
        Some(ManifestFinding::new(
            manifest,
            "",
            guard::security_policy(manifest)?,
        ))
    });
    findings.filter(|finding| !finding.is_suppressed())
}

/// Parses a manifest into its object and any parse problems.
fn parse(document: &Document) -> (Option<Object>, Vec<Diagnostic>) {
    let (object, mut problems) = document.object();
    let mut kinds = Kind::ALL.iter().filter(|kind| kind.is_istio());
    let group = document.group();
    let is_mesh_group = group == Kind::Gateway.group() || kinds.any(|kind| kind.group() == group);
    let min_severity = match document.text("/metadata/resourceVersion") {
        // An unknown kind in one of the mesh's groups is misspelt.
        "" if is_mesh_group => Severity::Info,
        "" => Severity::Warning,
        // Unknown fields of an object that an API server has stored are fields of a later version.
        _ => Severity::Error,
    };
    problems.retain(|problem| problem.severity >= min_severity);
    (object, problems)
}

/// The installation's mesh configuration among the manifests, if there is a valid one.
fn mesh_config(manifests: &[Document], installation: &Installation) -> Option<MeshConfig> {
    installation.mesh_config_maps().iter().find_map(|name| {
        let is_named = |document: &&Document| {
            document.name() == name && document.namespace() == installation.namespace
        };
        let mut named = manifests.iter().rev().filter(is_named);
        named.find_map(|document| match document.object().0? {
            Object::ConfigMap(config) => mesh_config::parse(&config).ok(),
            _ => None,
        })
    })
}

/// An empty index with the startup settings that the manifests imply.
fn empty_index(manifests: &[Document], installation: Installation) -> Index {
    let config = mesh_config(manifests, &installation).unwrap_or_default();
    let index = Index::new(Mesh {
        cluster_id: "Kubernetes".to_owned(),
        cluster_domain: "cluster.local".to_owned(),
        trust_domain: config.settings.trust_domain.clone().unwrap_or_default(),
        root_namespace: installation.namespace.clone(),
        auto_allocate: Some(VipRanges::default()),
        dry_run_at_ztunnels: true,
    });
    // Manifests do not say whether multi-cluster support is on, so its objects are checked as if it were.
    index.with_multi_cluster(true).with_startup(Startup {
        installation,
        config,
        multi_root: false,
    })
}

impl<'d> Analysis<'d> {
    /// If an object is defined twice, the later definition wins, as with `kubectl apply`.
    pub fn new(manifests: &'d [Document], installation: Installation) -> Self {
        let mut index = empty_index(manifests, installation);
        let (mut documents, mut parse_problems) = (BTreeMap::new(), Vec::new());
        index.apply(manifests.iter().filter_map(|document| {
            let (object, mut problems) = parse(document);
            parse_problems.append(&mut problems);
            documents.insert(object.as_ref()?.key(), document);
            object.map(Event::Applied)
        }));
        Self {
            index,
            documents,
            parse_problems,
        }
    }

    /// The fields that are invalid or not supported.
    pub fn problems(&self) -> Vec<(Diagnostic, ProblemKind)> {
        let field_problems = self.index.problems().map(|(object, problem)| {
            (
                self.locate(object, &problem.field, &problem.reason),
                problem.kind,
            )
        });
        let mut problems = Vec::from_iter(field_problems);
        let invalid = |diagnostic| (diagnostic, ProblemKind::Invalid);
        problems.extend(self.parse_problems.iter().cloned().map(invalid));
        for object in self.documents.keys() {
            // A policy with a selector shows only here what a gateway cannot evaluate.
            if object.kind == Kind::AuthorizationPolicy {
                let conditions = self.index.conditions(object);
                let stricter = conditions.iter().filter(|condition| {
                    condition.kind == crate::status::GATEWAY_ACCEPTED
                        && condition.reason == "PartiallyInvalid"
                });
                problems.extend(
                    stricter
                        .map(|condition| invalid(self.locate(object, "spec", &condition.message))),
                );
            }

            let conditions = self.index.parents(object).iter();
            let conditions = conditions.flat_map(|parent| &parent.conditions);
            let unsupported = conditions.filter(|condition| is_unsupported(condition));
            problems.extend(
                unsupported.map(|condition| invalid(self.locate(object, "", &condition.message))),
            );
        }
        problems
    }

    /// The servers of Istio Gateways that do not get all their hosts, each as its object and field.
    pub fn refused_servers(&self) -> Vec<(ObjectKey, String)> {
        let mut refused = Vec::new();
        for (object, manifest) in &self.documents {
            let servers = manifest.value["spec"]["servers"].as_array();
            let count = servers
                .filter(|_| object.kind == Kind::IstioGateway)
                .map_or(0, Vec::len);
            let name = NamespacedName::new(manifest.namespace(), manifest.name());
            let indices = (0..count).filter(|index| self.index.refuses_server(&name, *index));
            refused.extend(indices.map(|index| (object.clone(), format!("spec.servers[{index}]"))));
        }
        refused
    }

    /// The CUSTOM policies that deny all their requests, because their provider cannot be used.
    pub fn policies_without_authorizer(&self) -> Vec<Diagnostic> {
        let policies = self.documents.iter().filter(|(object, manifest)| {
            object.kind == Kind::AuthorizationPolicy && manifest.text("/spec/action") == "CUSTOM"
        });
        let unusable = policies.filter_map(|(object, manifest)| {
            let name = manifest.text("/spec/provider/name");
            let reason = self.index.authorizer_error(name, manifest.namespace())?;
            let reason = format!("{name:?} cannot be used, so the requests that the policy matches are denied: {reason}");
            Some(self.locate(object, "spec.provider.name", &reason))
        });
        unusable.collect()
    }

    /// The settings that restrict access at another proxy, or may, and that Culvert cannot run.
    pub fn guards(&self) -> Vec<ManifestFinding<'d>> {
        let mut guards = Vec::new();
        for (object, findings) in self.index.findings() {
            let Some(manifest) = self.documents.get(&object) else {
                continue;
            };
            let own = findings.into_iter().filter(|finding| {
                matches!(finding.code, Code::UnsupportedGuard | Code::AccessMayOpen)
            });
            guards.extend(own.map(|finding| ManifestFinding::new(manifest, "", finding)));
        }
        guards
    }

    /// What those close at the proxies that exist. Suppressing a finding does not hide it here.
    pub fn closed_by_guards(&self) -> Vec<ClosedTraffic> {
        self.index.closed_by_guards()
    }

    /// Whether the mesh configuration has `httpOnlyDeny: IGNORE`.
    pub fn ignores_http_only_deny(&self) -> bool {
        self.index.ignores_http_only_deny()
    }

    /// The value of the label `istio` on the pods that serve Ingresses.
    pub fn ingress_selector(&self) -> &str {
        self.index.ingress_selector()
    }

    /// Whether an Ingress has the mesh's class.
    pub fn serves_ingress(&self, namespace: &str, name: &str) -> bool {
        self.index
            .serves_ingress(&NamespacedName::new(namespace, name))
    }

    /// The L4 policies that Istio's ztunnel evaluates differently, because their pods are behind a waypoint.
    pub fn caller_dependent_policies(&self) -> Vec<Diagnostic> {
        let policies = self.index.caller_dependent_policies().into_iter();
        let located = policies.map(|(name, reason)| {
            self.locate(&name.key(Kind::AuthorizationPolicy), "spec.rules", &reason)
        });
        located.collect()
    }

    fn locate(&self, object: &ObjectKey, field: &str, reason: &str) -> Diagnostic {
        let document = self.documents.get(object);
        Diagnostic {
            severity: Severity::Warning,
            file: document
                .map(|document| document.file.clone())
                .unwrap_or_default(),
            line: document.and_then(|document| document.line(field)),
            object: Some(object.clone()),
            field: (!field.is_empty()).then(|| field.to_owned()),
            reason: reason.to_owned(),
        }
    }
}

fn is_unsupported(condition: &Condition) -> bool {
    condition.verdict == Verdict::False
        && matches!(
            condition.reason,
            "UnsupportedValue" | "IncompatibleFilters" | "InvalidKind"
        )
}
