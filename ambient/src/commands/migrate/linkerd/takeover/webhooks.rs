// SPDX-License-Identifier: Apache-2.0
//! The admission webhooks in a takeover. Culvert gets copies of Linkerd's configurations, and those are only switched off,
//! so that Helm and cert-manager can go on managing them.

use cluster::k8s_openapi::ByteString;
use cluster::k8s_openapi::api::admissionregistration::v1::{
    MutatingWebhook as Webhook, ServiceReference, WebhookClientConfig,
};
use cluster::k8s_openapi::apimachinery::pkg::apis::meta::v1::{
    LabelSelector, LabelSelectorRequirement,
};
use kinds::linkerd::webhooks::{INJECTOR, LINKERD_INJECTOR, PROBE_PATH, VALIDATE_PATH, VALIDATOR};
use kinds::linkerd::{TRUST_ROOTS_CONFIG_MAP, TRUST_ROOTS_KEY};
use serde::Deserialize;
use serde_json::{Value, json};

use super::Options;
use super::step::{Action, Step};
use crate::client::admin::Error;
use crate::kubernetes::Object;

const API_VERSION: &str = "admissionregistration.k8s.io/v1";
const PORT: i32 = 8443;
/// No object has this label, so a webhook that requires it is off.
const TAKEN_OVER: &str = "culvert.io/taken-over";
const PROBE: &str = "culvert-linkerd-probe";

/// One of Culvert's configurations, and those of Linkerd that it replaces.
struct Replacement {
    kind: &'static str,
    resource: &'static str,
    name: &'static str,
    path: &'static str,
    linkerds: &'static [&'static str],
}

const MUTATING: Replacement = Replacement {
    kind: "MutatingWebhookConfiguration",
    resource: "mutatingwebhookconfigurations",
    name: INJECTOR,
    path: "/",
    linkerds: &[LINKERD_INJECTOR],
};
const VALIDATING: Replacement = Replacement {
    kind: "ValidatingWebhookConfiguration",
    resource: "validatingwebhookconfigurations",
    name: VALIDATOR,
    path: VALIDATE_PATH,
    linkerds: &[
        "linkerd-policy-validator-webhook-config",
        "linkerd-sp-validator-webhook-config",
    ],
};

/// Of either kind: a validating webhook has a subset of a mutating one's fields.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Configuration {
    webhooks: Vec<Webhook>,
}

impl Replacement {
    fn collection(&self) -> String {
        format!("/apis/{API_VERSION}/{}", self.resource)
    }

    fn find(&self, options: &Options, name: &str) -> Result<Option<Configuration>, Error> {
        options.cluster.find(&self.collection(), name)
    }

    fn manifest(&self, name: &str, webhooks: &Value) -> Value {
        json!({"apiVersion": API_VERSION, "kind": self.kind, "metadata": {"name": name}, "webhooks": webhooks})
    }

    /// Sets the label in a webhook's selector, or removes it.
    fn switch(&self, configuration: &str, webhook: &Webhook, label: Option<&str>) -> Step {
        let state = if label.is_some() { "off" } else { "on" };
        let patch = json!({"webhooks": [{"name": webhook.name, "objectSelector": {"matchLabels": {TAKEN_OVER: label}}}]});
        Step::patch(
            format!("Switch {state} the webhook {}", webhook.name),
            self.resource,
            configuration,
            patch,
        )
    }
}

fn is_off(webhook: &Webhook) -> bool {
    let labels = webhook
        .object_selector
        .as_ref()
        .and_then(|selector| selector.match_labels.as_ref());
    labels.is_some_and(|labels| labels.contains_key(TAKEN_OVER))
}

/// `service` is the control plane's.
pub(super) fn take_over(options: &Options, service: &str) -> Result<Vec<Step>, Error> {
    let system = &options.system_namespace;
    let roots: Object = options.cluster.get(&format!(
        "/api/v1/namespaces/{}/configmaps/{TRUST_ROOTS_CONFIG_MAP}",
        options.linkerd_namespace
    ))?;
    let client = |path: &str| WebhookClientConfig {
        ca_bundle: roots
            .data
            .get(TRUST_ROOTS_KEY)
            .map(|pem| ByteString(pem.clone().into_bytes())),
        service: Some(ServiceReference {
            name: service.to_owned(),
            namespace: system.clone(),
            path: Some(path.to_owned()),
            port: Some(PORT),
        }),
        url: None,
    };

    let (mut steps, mut switches) = (vec![probe(system, &client(PROBE_PATH))], Vec::new());
    for replacement in [MUTATING, VALIDATING] {
        let mut copies = Vec::new();
        for name in replacement.linkerds {
            for webhook in replacement
                .find(options, name)?
                .unwrap_or_default()
                .webhooks
            {
                switches.extend(
                    (!is_off(&webhook)).then(|| replacement.switch(name, &webhook, Some("true"))),
                );
                copies.push(copy(webhook, client(replacement.path), system));
            }
        }

        if !copies.is_empty() {
            steps.push(Step {
                description: format!("Apply the {} {}", replacement.kind, replacement.name),
                action: Action::Apply(replacement.manifest(replacement.name, &json!(copies))),
            });
        }
    }
    steps.extend(switches);
    Ok(steps)
}

/// Keeps the rules, the selectors and the failure policy. Culvert's own pods must start while the webhook is down.
fn copy(mut webhook: Webhook, client_config: WebhookClientConfig, system: &str) -> Webhook {
    let require = |selector: &mut Option<LabelSelector>, key: &str, operator: &str, values| {
        let requirement = LabelSelectorRequirement {
            key: key.to_owned(),
            operator: operator.to_owned(),
            values,
        };
        selector
            .get_or_insert_default()
            .match_expressions
            .get_or_insert_default()
            .push(requirement);
    };
    require(
        &mut webhook.namespace_selector,
        "kubernetes.io/metadata.name",
        "NotIn",
        Some(vec![system.to_owned()]),
    );
    require(
        &mut webhook.object_selector,
        "gateway.istio.io/managed",
        "DoesNotExist",
        None,
    );

    if let Some(labels) = webhook
        .object_selector
        .as_mut()
        .and_then(|selector| selector.match_labels.as_mut())
    {
        labels.remove(TAKEN_OVER);
    }
    Webhook {
        name: webhook.name.replace(".linkerd.io", ".culvert.io"),
        admission_review_versions: vec!["v1".to_owned()],
        client_config,
        ..webhook
    }
}

/// Linkerd's default failure policy would hide a webhook that cannot be called, and pods would start outside the mesh.
fn probe(system: &str, client: &WebhookClientConfig) -> Step {
    let labels = json!({"culvert.io/webhook-probe": "true"});
    let webhooks = json!([{
        "name": "probe.culvert.io", "clientConfig": client, "objectSelector": {"matchLabels": labels},
        "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]}],
        "admissionReviewVersions": ["v1"], "sideEffects": "None", "failurePolicy": "Fail", "timeoutSeconds": 5,
    }]);
    Step {
        description: "Check that the API server can call Culvert's webhook".to_owned(),
        action: Action::Probe {
            configuration: VALIDATING.manifest(PROBE, &webhooks),
            object: json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": PROBE, "namespace": system, "labels": labels}}),
            path: format!("{}/{PROBE}", VALIDATING.collection()),
        },
    }
}

pub(super) fn roll_back(options: &Options) -> Result<Vec<Step>, Error> {
    let mut steps = Vec::new();
    for replacement in [MUTATING, VALIDATING] {
        for name in replacement.linkerds {
            for webhook in replacement
                .find(options, name)?
                .unwrap_or_default()
                .webhooks
            {
                let service = webhook.client_config.service.as_ref();
                if *name == LINKERD_INJECTOR
                    && service.is_some_and(|service| service.name.starts_with("istiod"))
                {
                    steps.push(restore_injector(options, &webhook)?);
                }
                steps.extend(is_off(&webhook).then(|| replacement.switch(name, &webhook, None)));
            }
        }
    }

    for (replacement, name) in [
        (VALIDATING, PROBE),
        (VALIDATING, VALIDATOR),
        (MUTATING, INJECTOR),
    ] {
        steps.extend(replacement.find(options, name)?.map(|_| Step {
            description: format!("Delete the {} {name}", replacement.kind),
            action: Action::Delete {
                path: format!("{}/{name}", replacement.collection()),
            },
        }));
    }
    Ok(steps)
}

/// Undoes a takeover by hand, which has pointed Linkerd's own webhook at Culvert.
fn restore_injector(options: &Options, webhook: &Webhook) -> Result<Step, Error> {
    let namespace = &options.linkerd_namespace;
    let secret: Object = options.cluster.get(&format!(
        "/api/v1/namespaces/{namespace}/secrets/linkerd-proxy-injector-k8s-tls"
    ))?;
    let bundle = ["ca.crt", "tls.crt"]
        .iter()
        .find_map(|key| secret.data.get(*key));

    let service =
        json!({"name": "linkerd-proxy-injector", "namespace": namespace, "port": 443, "path": "/"});
    let patch = json!({"webhooks": [{"name": webhook.name, "clientConfig": {"service": service, "caBundle": bundle}}]});
    Ok(Step::patch(
        format!("Point the webhook {} at Linkerd's injector", webhook.name),
        MUTATING.resource,
        LINKERD_INJECTOR,
        patch,
    ))
}
