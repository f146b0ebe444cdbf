// SPDX-License-Identifier: Apache-2.0
//! Address management: the node agent, the operator and the CNI plugin.
