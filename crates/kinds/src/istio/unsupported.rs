// SPDX-License-Identifier: Apache-2.0
//! Istio's kinds that have no effect in this mesh. Only their metadata is read, so that they can be reported.

use serde::{Deserialize, Serialize};

use crate::kubernetes::ObjectMeta;

macro_rules! metadata_only {
    ($($name:ident),+) => {$(
        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        pub struct $name {
            #[serde(default)]
            pub metadata: ObjectMeta,
        }
    )+};
}

metadata_only!(EnvoyFilter, ProxyConfig, Sidecar, WorkloadGroup);
