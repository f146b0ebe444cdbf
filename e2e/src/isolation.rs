// SPDX-License-Identifier: Apache-2.0
//! Process isolation in place of a container runtime: the lab's namespaces ([`namespaces`]), a container's file system
//! and environment ([`container_view`]), and the start of a process with only its granted capabilities ([`launch`]).

pub(crate) mod container_view;
pub(crate) mod file_access;
pub(crate) mod launch;
pub(crate) mod namespaces;
