// SPDX-License-Identifier: Apache-2.0
//! Istio's CRD and webhook validation rules, as CEL tests of `self` at a path below the spec.
//!
//! Addresses are matched by pattern, because Kubernetes 1.30 does not accept CEL's IP functions in a new policy.

use crate::object::Kind;

/// A path, a CEL test and the failure message.
type Rule = (String, String, String);

const IP_BLOCK: &str = "^((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])([.](25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])){3}(/(3[0-2]|[12]?[0-9]))?|([0-9a-fA-F]{0,4}:){2,8}[0-9a-fA-F.]*(/(12[0-8]|1[01][0-9]|[1-9]?[0-9]))?)$";
const SERVICE_ACCOUNT: &str = "^[^*/]+(/[^*/]+)?$";
const TARGETS: &str = "['/Service', 'core/Service', 'networking.istio.io/ServiceEntry', \
    'gateway.networking.k8s.io/Gateway', 'gateway.networking.k8s.io/GatewayClass']";

/// Fields of Istio's API that the Rust types lack, by the suffix of their parent's path. They are admitted, and the
/// control plane reports them as unsupported.
const UNSUPPORTED_FIELDS: [(&str, &[&str]); 10] = [
    (".jwtRules[]", &["jwks_uri"]),
    (".connectionPool.http", &["http2KeepAlive"]),
    (
        ".loadBalancer",
        &["backendUtilization", "zoneAwareLbSetting"],
    ),
    (".httpCookie", &["attributes"]),
    (
        ".outlierDetection",
        &["consecutiveErrors", "outlierDetectionHttpErrorCodes"],
    ),
    (".retryBudget", &["budgetInterval"]),
    (".fault.abort", &["http2Error"]),
    (".fault.delay", &["exponentialDelay"]),
    // Not camel case, so the control plane reads it from the unknown fields.
    (".http[]", &["mirror_percent"]),
    (".tcp[].match[]", &["sourceSubnet"]),
];

pub(super) fn unsupported_fields(path: &str) -> impl Iterator<Item = &str> {
    let matching = UNSUPPORTED_FIELDS
        .iter()
        .filter(move |(end, _)| path.ends_with(end));
    matching.flat_map(|(_, names)| names.iter().copied())
}

pub(super) fn for_kind(kind: Kind) -> Vec<Rule> {
    let mut rules = Rules::default();
    match kind {
        Kind::AuthorizationPolicy => rules
            .attachment()
            .authorization()
            .sources()
            .operations()
            .conditions(),
        Kind::PeerAuthentication => rules.peer_authentication(),
        Kind::RequestAuthentication => rules.attachment().request_authentication(),
        Kind::ServiceEntry => rules.service_entry().endpoint(".endpoints[]"),
        Kind::WorkloadEntry => rules.endpoint(""),
        Kind::DestinationRule => rules.destination_rule(),
        Kind::VirtualService => rules.virtual_service(),
        Kind::IstioGateway => rules
            .required(".servers[]", &["port", "hosts"])
            .required(".servers[].port", &["number", "protocol", "name"])
            .non_empty(".servers[].hosts")
            .one_of(
                ".servers[].tls",
                &["credentialName", "credentialNames", "tlsCertificates"],
            ),
        Kind::Telemetry => rules.attachment().telemetry(),
        Kind::WasmPlugin => rules.attachment().required("", &["url"]).module(""),
        Kind::TrafficExtension => rules
            .one_of("", &["selector", "targetRefs"])
            .targets(&[".targetRefs[]"])
            .add(
                "",
                "has(self.wasm) != has(self.lua)",
                "exactly one of wasm and lua must be set",
            )
            .required(".lua", &["inlineCode"])
            .required(".wasm", &["url"])
            .module(".wasm"),
        Kind::GatewayPolicy => rules.gateway_policy(),
        _ => &mut rules,
    };
    rules.0
}

#[derive(Default)]
struct Rules(Vec<Rule>);

fn is_port(text: &str) -> String {
    format!("{text}.matches('^[0-9]{{1,5}}$') && int({text}) <= 65535")
}

impl Rules {
    fn add(&mut self, path: &str, test: &str, message: &str) -> &mut Self {
        self.0.push((path.into(), test.into(), message.into()));
        self
    }

    fn max_len(&mut self, path: &str, limit: usize) -> &mut Self {
        let message = format!("is longer than {limit}");
        self.add(path, &format!("self.size() <= {limit}"), &message)
    }

    fn non_empty(&mut self, path: &str) -> &mut Self {
        self.add(path, "self != null && self.size() > 0", "must not be empty")
    }

    fn required(&mut self, path: &str, fields: &[&str]) -> &mut Self {
        for field in fields {
            let test = format!("has(self.{field}) && dyn(self.{field}) != ''");
            self.add(path, &test, &format!("{field} is required"));
        }
        self
    }

    fn one_of(&mut self, path: &str, fields: &[&str]) -> &mut Self {
        let test = format!(
            "['{}'].filter(k, k in self).size() <= 1",
            fields.join("', '")
        );
        self.add(
            path,
            &test,
            &format!("only one of {} may be set", fields.join(", ")),
        )
    }

    fn labels(&mut self, path: &str) -> &mut Self {
        let test = "self.all(k, k != '' && !k.contains('*') && !self[k].contains('*'))";
        self.add(path, test, "a label must not be empty or hold a wildcard")
            .max_len(&format!("{path}{{}}"), 63)
    }

    fn attachment(&mut self) -> &mut Self {
        self.one_of("", &["selector", "targetRef", "targetRefs"])
            .targets(&[".targetRef", ".targetRefs[]"])
    }

    /// The fields that WasmPlugin and TrafficExtension share.
    fn module(&mut self, path: &str) -> &mut Self {
        self.add(
            &format!("{path}.url"),
            "!self.contains('://') || self.matches('^(file|https?|oci)://')",
            "the scheme must be file, http, https or oci",
        )
        .add(
            &format!("{path}.sha256"),
            "self.matches('^([a-f0-9]{64})?$')",
            "must be 64 lower case hexadecimal digits",
        )
        .max_len(&format!("{path}.pluginName"), 256)
    }

    fn targets(&mut self, paths: &[&str]) -> &mut Self {
        self.labels(".selector.matchLabels")
            .max_len(".targetRefs", 16);
        let is_target =
            format!("self.?group.orValue('') + '/' + self.?kind.orValue('') in {TARGETS}");
        for path in paths {
            self.required(path, &["name"])
                .add(
                    path,
                    &is_target,
                    "group and kind must name a Service, ServiceEntry, Gateway or GatewayClass",
                )
                .add(
                    path,
                    "self[?'namespace'].orValue('') == ''",
                    "namespace must not be set",
                );
        }
        self
    }

    fn gateway_policy(&mut self) -> &mut Self {
        const KINDS: &str = "['gateway.networking.k8s.io/Gateway', 'gateway.networking.k8s.io/ListenerSet', \
            'gateway.networking.k8s.io/HTTPRoute', 'gateway.networking.k8s.io/GRPCRoute', 'networking.istio.io/Gateway', \
            'networking.istio.io/VirtualService', 'networking.k8s.io/Ingress', 'apps/Deployment']";
        const SIZE: &str = "string(self).matches('^[0-9]+([.][0-9]+)?([kMGT]|[KMGT]i)?$')";

        for list in [".clientAddresses.allow", ".clientAddresses.deny"] {
            let test = format!("self.matches('{IP_BLOCK}')");
            self.add(
                &format!("{list}[]"),
                &test,
                "must be an IP address or a CIDR block",
            );
        }
        self.required("", &["targetRefs"])
            .non_empty(".targetRefs")
            .max_len(".targetRefs", 16)
            .required(".targetRefs[]", &["group", "kind", "name"])
            .add(
                ".targetRefs[]",
                &format!("self.group + '/' + self.kind in {KINDS}"),
                "group and kind must name a Gateway, ListenerSet, HTTPRoute, GRPCRoute, VirtualService, Ingress or Deployment",
            )
            .non_empty(".clientAddresses.allow")
            .required(".clientCertificates", &["crlSecrets"])
            .non_empty(".clientCertificates.crlSecrets")
            .required(".requestBody", &["maxSize"])
            .add(".requestBody.maxSize", SIZE, "must be a number of bytes, such as 10Mi")
            .add(".compression.minSize", SIZE, "must be a number of bytes, such as 1Ki")
            .required(".errorPages[]", &["statusCodes"])
            .add(
                ".errorPages[].statusCodes[]",
                "string(self).matches('^[45]([0-9][0-9]|xx)$')",
                "must be a status from 400 to 599, 4xx or 5xx",
            )
    }

    fn authorization(&mut self) -> &mut Self {
        let is_custom = "self.?action.orValue('') == 'CUSTOM'";
        self.add(
            "",
            "!(self.?action.orValue('') in ['DENY', 'CUSTOM']) || self.?rules.orValue([]).size() > 0",
            "DENY and CUSTOM need rules; the rule {} matches everything",
        )
        .add("", &format!("has(self.provider) == ({is_custom})"), "provider and the CUSTOM action need each other")
        // In a patch, as `helm upgrade` sends it, a null removes the field.
        .add(
            "",
            "has(self.action) || oldObject == null || dyn(oldObject).?spec.?action.orValue('ALLOW') == 'ALLOW'",
            "removing the action would turn the policy into an ALLOW; set action to ALLOW if that is intended",
        )
        .add(".provider", "self.size() == 1 && self.?name.orValue('') != ''", "must have a name and no other field")
        .max_len(".rules", 512)
        .non_empty(".rules[].from")
        .max_len(".rules[].from", 512)
        .non_empty(".rules[].to");
        let not_custom = format!("!({})", is_custom.replace("self", "variables.spec"));
        let message = "the CUSTOM action cannot match identities or tokens";
        let by_address = "self.all(k, k.endsWith('pBlocks') || self[k].size() == 0)";
        let by_request = "!self.matches('^(request[.]auth[.]|source[.](namespace|serviceAccount|trustDomain|principal)$)')";
        self.add(
            ".rules[].from[].source",
            &format!("{not_custom} || {by_address}"),
            message,
        )
        .add(
            ".rules[].when[].key",
            &format!("{not_custom} || {by_request}"),
            message,
        )
    }

    /// The rules that a `source` and an `operation` share.
    fn matcher(&mut self, entry: &str, field: &str) -> &mut Self {
        let path = format!("{entry}.{field}");
        self.required(entry, &[field])
            .add(
                &path,
                "self.exists(k, self[k].size() > 0)",
                "must not be empty",
            )
            .add(
                &path,
                "self.all(k, !('' in self[k]))",
                "a value must not be empty",
            )
    }

    fn sources(&mut self) -> &mut Self {
        let path = ".rules[].from[].source";
        self.matcher(".rules[].from[]", "source").add(
            path,
            "!self.exists(k, k.endsWith('erviceAccounts')) || !self.exists(k, k in ['principals', 'notPrincipals', 'namespaces', 'notNamespaces'])",
            "serviceAccounts cannot be combined with principals or namespaces",
        );
        for field in [
            "ipBlocks",
            "notIpBlocks",
            "remoteIpBlocks",
            "notRemoteIpBlocks",
        ] {
            let test = format!("self.matches('{IP_BLOCK}')");
            self.add(
                &format!("{path}.{field}[]"),
                &test,
                "must be an IP address or a CIDR block",
            );
        }
        for field in ["serviceAccounts", "notServiceAccounts"] {
            let test = format!("self.size() <= 320 && self.matches('{SERVICE_ACCOUNT}')");
            self.max_len(&format!("{path}.{field}"), 16).add(
                &format!("{path}.{field}[]"),
                &test,
                "must be NAME or NAMESPACE/NAME, without a wildcard",
            );
        }
        for field in ["trustDomains", "notTrustDomains"] {
            let test = "self.matches('^([*]?[^*/]*|[^*/]*[*])$')";
            self.add(
                &format!("{path}.{field}[]"),
                test,
                "may have one wildcard at either end, and no slash",
            );
        }
        self
    }

    fn operations(&mut self) -> &mut Self {
        let path = ".rules[].to[].operation";
        self.matcher(".rules[].to[]", "operation");
        for field in ["ports", "notPorts"] {
            self.add(
                &format!("{path}.{field}[]"),
                &is_port("self"),
                "must be a port number",
            );
        }
        for field in ["paths", "notPaths"] {
            let test = "!self.matches('[{}]') || !self.matches('[{][*][*][}].*[{]') \
                && self.split('/').all(s, s in ['{*}', '{**}'] || !s.matches('[{}*]'))";
            let message = "a template may only use {*} and a last {**}, as whole segments";
            self.add(&format!("{path}.{field}[]"), test, message);
        }
        self
    }

    fn conditions(&mut self) -> &mut Self {
        let path = ".rules[].when[]";
        let values = "(self.?values.orValue([]) + self.?notValues.orValue([]))";
        let attribute = r"self.matches(r'^(source\.(ip|namespace|serviceAccount|principal|trustDomain)|remote\.ip|destination\.(ip|port)|connection\.sni|request\.auth\.(principal|audiences|presenter)|(request\.headers|request\.auth\.claims|experimental\.envoy\.filters\.).*\[.+\])$')";
        let for_keys = |keys: &str, test: &str| {
            format!("!(self.?key.orValue('') in [{keys}]) || {values}.all(v, {test})")
        };
        self.required(path, &["key"])
            .add(
                &format!("{path}.key"),
                attribute,
                "is not a known attribute",
            )
            .add(
                path,
                &format!("{values}.size() > 0"),
                "values or notValues is required",
            )
            .add(
                path,
                &format!("!('' in {values})"),
                "a value must not be empty",
            )
            .add(
                path,
                &for_keys("'destination.port'", &is_port("v")),
                "a value must be a port number",
            )
            .add(
                path,
                &for_keys(
                    "'source.ip', 'remote.ip', 'destination.ip'",
                    &format!("v.matches('{IP_BLOCK}')"),
                ),
                "a value must be an IP address or a CIDR block",
            )
            .add(
                path,
                &for_keys(
                    "'source.serviceAccount'",
                    &format!("v.matches('{SERVICE_ACCOUNT}')"),
                ),
                "a value must be NAME or NAMESPACE/NAME, without a wildcard",
            )
    }

    fn peer_authentication(&mut self) -> &mut Self {
        let has_labels =
            "!has(self.portLevelMtls) || self.?selector.?matchLabels.orValue({}).size() > 0";
        let ports = format!("self.all(k, {} && int(k) > 0)", is_port("k"));
        self.labels(".selector.matchLabels")
            .add("", has_labels, "portLevelMtls needs a selector")
            .non_empty(".portLevelMtls")
            .add(".portLevelMtls", &ports, "a key must be a port number")
    }

    fn request_authentication(&mut self) -> &mut Self {
        let path = ".jwtRules[]";
        let has_source = "has(self.issuer) || has(self.jwksUri) || has(self.jwks_uri)";
        self.max_len(".jwtRules", 4096)
            .one_of(path, &["jwks", "jwksUri", "jwks_uri"])
            .add(path, has_source, "issuer or jwksUri is required")
            .required(".jwtRules[].fromHeaders[]", &["name"])
            .required(".jwtRules[].outputClaimToHeaders[]", &["header", "claim"])
            .add(
                ".jwtRules[].outputClaimToHeaders[].header",
                "self.matches('^[-_A-Za-z0-9]+$')",
                "must be a header name",
            )
            .max_len(".jwtRules[].spaceDelimitedClaims", 64);
        for field in ["jwksUri", "jwks_uri"] {
            let test =
                "self.size() <= 2048 && isURL(self) && url(self).getScheme() in ['http', 'https']";
            self.add(
                &format!("{path}.{field}"),
                test,
                "must be an http or https URL",
            );
        }
        for field in [
            "issuer",
            "audiences[]",
            "fromParams[]",
            "fromCookies[]",
            "spaceDelimitedClaims[]",
        ] {
            self.non_empty(&format!("{path}.{field}"));
        }
        self
    }

    fn port(&mut self, path: &str) -> &mut Self {
        self.add(path, "self > 0 && self <= 65535", "must be a port number")
    }

    fn service_entry(&mut self) -> &mut Self {
        let resolution = "self.?resolution.orValue('NONE')";
        let blocks = format!(
            "{resolution} in ['NONE', 'STATIC'] || !self.?addresses.orValue([]).exists(a, a.contains('/'))"
        );
        let single =
            format!("{resolution} != 'DNS_ROUND_ROBIN' || self.?endpoints.orValue([]).size() <= 1");
        self.required("", &["hosts"])
            .non_empty(".hosts")
            .max_len(".hosts", 256)
            .add(".hosts[]", "self != '*'", "must not be a bare wildcard")
            .max_len(".addresses", 256)
            .add(
                ".addresses[]",
                &format!("self.matches('{IP_BLOCK}')"),
                "must be an IP address or a CIDR block",
            )
            .max_len(".ports", 256)
            .required(".ports[]", &["number", "name"])
            .port(".ports[].number")
            .port(".ports[].targetPort")
            .max_len(".endpoints", 4096)
            .one_of("", &["workloadSelector", "endpoints"])
            .labels(".workloadSelector.labels")
            .add(
                "",
                &blocks,
                "a CIDR address needs resolution NONE or STATIC",
            )
            .add(
                "",
                &format!("{resolution} != 'NONE' || !has(self.endpoints)"),
                "resolution NONE takes no endpoints",
            )
            .add(
                "",
                &single,
                "resolution DNS_ROUND_ROBIN takes at most one endpoint",
            );
        for field in ["number", "name"] {
            let unique = format!(
                "[self.map(p, p.{field})].all(l, l.all(v, l.indexOf(v) == l.lastIndexOf(v)))"
            );
            self.add(".ports", &unique, &format!("each {field} may be used once"));
        }
        self
    }

    fn endpoint(&mut self, path: &str) -> &mut Self {
        self.add(
            path,
            "has(self.address) || has(self.network)",
            "address or network is required",
        )
        .max_len(&format!("{path}.address"), 256)
        .max_len(&format!("{path}.labels"), 256)
        .max_len(&format!("{path}.ports"), 128)
        .port(&format!("{path}.ports{{}}"))
    }

    fn destination_rule(&mut self) -> &mut Self {
        self.required("", &["host"])
            .required(".subsets[]", &["name"])
            .labels(".workloadSelector.matchLabels")
    }

    fn virtual_service(&mut self) -> &mut Self {
        for path in [
            ".http[].route[]",
            ".http[].mirrors[]",
            ".tcp[].route[]",
            ".tls[].route[]",
        ] {
            self.required(path, &["destination"])
                .required(&format!("{path}.destination"), &["host"]);
        }
        self.required(".http[].mirror", &["host"])
            .required(".http[].directResponse", &["status"])
            .required(".tls[]", &["match"])
            .required(".tls[].match[]", &["sniHosts"])
    }

    fn telemetry(&mut self) -> &mut Self {
        for part in ["accessLogging", "metrics", "tracing"] {
            self.required(&format!(".{part}[].providers[]"), &["name"]);
        }
        self
    }
}
