// SPDX-License-Identifier: Apache-2.0
//! A misconfiguration, with a stable code that has a severity and a fix.

use std::fmt;

pub use kinds::ProblemKind;

use crate::object::Problem;

/// On any object: the codes that are not reported for it, separated by commas, or `*`.
pub const SUPPRESS: &str = "culvert.io/suppress-findings";
/// The same with the codes of `istioctl analyze`.
pub const ISTIO_SUPPRESS: &str = "galley.istio.io/analyze-suppress";

/// A problem of an object's field.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    pub code: Code,
    pub field: String,
    /// The cause and its effect.
    pub reason: String,
    pub kind: ProblemKind,
}

impl Finding {
    /// That of its code, unless nothing is wrong with the object.
    pub fn fix(&self) -> &'static str {
        match self.kind {
            ProblemKind::NodeFault => {
                "Read the log of the node agent on the pod's node, and its preflight in `ambient check`"
            }
            ProblemKind::NeedsWaypoint => {
                "Give the Service a waypoint, and attach the policy to that Service with targetRefs instead of a selector"
            }
            _ => self.code.fix(),
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.field, self.reason)
    }
}

/// How sure it is that something does not work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// It is often intended.
    Info,
    /// It is probably a mistake.
    Warning,
    /// It cannot work as written.
    Error,
}

impl Severity {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Info => "info",
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

macro_rules! codes {
    ($($code:ident: $severity:ident, $istio:literal, $meaning:literal, $fix:literal;)*) => {
        /// The names are released, and must not change.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Code {
            $(#[doc = $meaning] $code,)*
        }

        impl Code {
            pub const ALL: &[Self] = &[$(Self::$code),*];

            pub fn name(self) -> &'static str {
                match self { $(Self::$code => stringify!($code),)* }
            }

            pub fn severity(self) -> Severity {
                match self { $(Self::$code => Severity::$severity,)* }
            }

            pub fn meaning(self) -> &'static str {
                match self { $(Self::$code => $meaning,)* }
            }

            pub fn fix(self) -> &'static str {
                match self { $(Self::$code => $fix,)* }
            }

            /// The codes that `istioctl analyze` has for the same mistakes.
            pub fn istio_codes(self) -> impl Iterator<Item = &'static str> {
                match self { $(Self::$code => $istio,)* }.split_whitespace()
            }
        }
    };
}

codes! {
    InvalidField: Error, "IST0106 IST0125 IST0166", "A field is invalid, unknown or not supported",
        "Correct or remove the field";
    UnresolvedReference: Error, "IST0101 IST0112 IST0132 IST0145 IST0161 IST0165 IST0174", "What the object names is missing, cannot be read, or is not permitted",
        "Correct the reference, or provide what the message names";
    NotAccepted: Error, "IST0101 IST0132 IST0145 IST0161 IST0166 IST0171", "The object has another negative status condition",
        "Correct what the message names; the object's status has all its conditions";
    WaypointUnavailable: Error, "", "The label istio.io/use-waypoint names no waypoint that serves this traffic",
        "Correct the label, run `ambient waypoint apply`, or set the Gateway's istio.io/waypoint-for label or allowedRoutes";
    NoWaypoint: Warning, "", "No waypoint applies a route, a traffic policy or an L7 policy",
        "Label the Service, the ServiceEntry or its Namespace with istio.io/use-waypoint, and keep the object in that namespace";
    NoEffect: Warning, "IST0107 IST0108 IST0167", "A label, an annotation, a field or a kind has no effect",
        "Move, correct or remove it as the message says";
    NoMatchingWorkload: Warning, "IST0101 IST0127 IST0173", "A selector or a subset that is in use matches no pod",
        "Compare it with the labels of the pod template";
    UnknownPort: Warning, "IST0162", "A Service and its pods do not agree on a port",
        "Correct the Service's targetPort, or declare the port";
    PortNeverMatches: Warning, "", "A policy names a port that its enforcer never sees",
        "Name the Service's port in a policy with targetRefs, and the pod's port in any other";
    UnknownSource: Warning, "IST0101", "A policy names a namespace, a service account or a trust domain that nothing has",
        "Compare it with the caller's identity, which `ambient edges -o wide` shows";
    MalformedValue: Error, "", "A value in a policy has a form that nothing matches",
        "Write the value in the form that the message shows";
    MissingAuthentication: Error, "IST0149", "A rule reads a token that no RequestAuthentication verifies",
        "Add a RequestAuthentication for that issuer, with the same targetRefs";
    WaypointSkipped: Error, "", "An ingress gateway skips the waypoint that enforces a ServiceEntry's policy",
        "Label the ServiceEntry istio.io/ingress-use-waypoint=true, or =false if that is intended";
    GatewayRefused: Error, "", "The backend of an ingress route refuses its gateway, or needs a token that the gateway removes",
        "Allow the gateway's identity, or set forwardOriginalToken. If pods require their waypoint, label the Service istio.io/ingress-use-waypoint=true";
    RuleTooBroad: Warning, "", "A rule denies more than it names",
        "Limit the rule as the message says";
    UnreachableRule: Warning, "IST0130 IST0131", "An earlier rule of a VirtualService takes all traffic of a later one",
        "Put the more specific rule first, or remove it";
    Conflict: Warning, "IST0109 IST0123 IST0159 IST0160 IST0177", "Two objects or settings decide the same thing",
        "Merge them, or remove one";
    TakenOver: Warning, "", "An object gets a host, an address or an extension provider's calls that another namespace has declared. Both objects have this finding",
        "Remove the host or address from one of the two objects, or write the provider's service as NAMESPACE/HOST. If it is intended, suppress this on both";
    WrongProtocol: Warning, "", "A port has the number of another protocol than the one that it gets",
        "Name a port that is not HTTP tcp-…; for TLS origination, set the targetPort to the TLS port or remove the TLS setting";
    WrongCertificate: Warning, "IST0161", "A listener's certificate has expired, or names no host that it serves",
        "Issue a new certificate for the hostname, or correct the hostname";
    UnusableCa: Error, "", "The control plane would refuse the CA in a manifest of the Secret cacerts",
        "Correct the file that the message names, or pass the message on to your PKI team";
    TunnelBlocked: Error, "", "A NetworkPolicy blocks mesh traffic",
        "Let the mesh enforce NetworkPolicy, or allow what the message names";
    EnforcementChanges: Warning, "", "A NetworkPolicy lets calls pass on the tunnel's port that the mesh would deny if it enforced it",
        "Allow the original callers on the application's ports, or suppress this if those calls are unwanted";
    Unprotected: Warning, "IST0103", "Traffic lacks the encryption or the policy that was asked for",
        "Remove the cause that the message names";
    UnsupportedGuard: Error, "", "Traffic is refused, because Culvert cannot run the authentication or restriction that guards it",
        "Set up the equivalent that the message names. Then remove the guard, or annotate its object culvert.io/ignore-guard=true";
    AccessMayOpen: Error, "", "A filter or a policy that may restrict access has no effect",
        "If it restricts access, set up an equivalent. Then remove it, or annotate its object culvert.io/ignore-guard=true";
    OverLimit: Error, "", "The objects of a namespace exceed a limit",
        "Remove or shorten some, or use several namespaces";
    ProxyRejected: Error, "", "A proxy has rejected the object's configuration",
        "Correct what the message names, or upgrade the proxy";
    ClusterMismatch: Warning, "", "A Service or ServiceEntry cannot be shared with the linked clusters as it is",
        "Correct what the message names; a shared object needs the same labels, hosts and ports in each cluster";
    NotInMesh: Info, "IST0102", "A namespace with pods is not in the mesh",
        "Label it istio.io/dataplane-mode=ambient, or =none if that is intended";
    NotShared: Info, "", "An entry redirects an outside host or address, so it serves only its own namespace",
        "If other namespaces should get it, list its namespace in the chart's egress.serviceEntryNamespaces. Otherwise set a ServiceEntry's exportTo to [.]";
    Shadowed: Info, "", "Clients in other namespaces get another namespace's ServiceEntry for the host",
        "If they should get this one, with its waypoint and policies, set the other entry's exportTo to [.]";
    UndeclaredProtocol: Info, "IST0118", "A waypoint has to detect a port's protocol",
        "Set appProtocol, or start the port's name with its protocol";
    EmptySubset: Info, "IST0173", "A subset matches no pod",
        "Compare it with the labels of the pod template, or remove it";
    RoutesSkipped: Info, "IST0140", "An ingress gateway skips the waypoint that applies a Service's routes",
        "Label the Service istio.io/ingress-use-waypoint=true, or =false if that is intended";
}

impl Code {
    pub fn at(self, field: impl Into<String>, reason: impl Into<String>) -> Finding {
        self.of(Problem::new(field, reason))
    }

    pub fn of(
        self,
        Problem {
            field,
            reason,
            kind,
        }: Problem,
    ) -> Finding {
        Finding {
            code: self,
            field,
            reason,
            kind,
        }
    }

    /// Whether an entry of a suppression names it.
    pub fn is_named_by(self, entry: &str) -> bool {
        entry == "*"
            || entry.eq_ignore_ascii_case(self.name())
            || self.istio_codes().any(|code| code == entry)
    }
}
