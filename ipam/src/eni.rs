// SPDX-License-Identifier: Apache-2.0
//! The mode `eni`: connects the crate `ipam-eni` to the settings, the API server and the node's kernel.

pub(crate) mod node;
pub(crate) mod operator;
pub(crate) mod routing;
mod settings;
