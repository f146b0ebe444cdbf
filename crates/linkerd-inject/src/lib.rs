// SPDX-License-Identifier: Apache-2.0
//! Linkerd's sidecar injection, for the admission webhook and `ambient inject`. Pure, over JSON values.
//!
//! | module | job |
//! |---|---|
//! | `injector` | the entry points, and the changes to a pod's metadata and lists |
//! | `decision` | whether a pod gets a sidecar |
//! | `labels` | the labels of a meshed pod |
//! | `values` | Linkerd's Helm values, with their defaults |
//! | `annotations` | the `config.linkerd.io` annotations, which override values |
//! | `proxy`, `redirection` | the proxy container; the init container that redirects or validates the pod's traffic |
//! | `pod` | accessors of a pod or pod template |

mod annotations;
mod decision;
mod duration;
mod injector;
mod labels;
mod pod;
mod proxy;
mod redirection;
#[cfg(test)]
mod tests;
mod unsupported;
mod values;

pub use annotations::{AnnotationProblem, check_annotations, is_sidecar_only};
pub use decision::Skip;
pub use injector::{Admission, Injector, Mode, Outcome};
pub use labels::{InjectedLabel, PodLabels};
pub use pod::{INJECTED, owner, template_pointer};
pub use values::{CONFIG_MAP, Skipped, Values};
