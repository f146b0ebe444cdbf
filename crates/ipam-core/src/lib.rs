// SPDX-License-Identifier: Apache-2.0
//! Address allocators and Cilium's IPAM resources, without I/O.
