// SPDX-License-Identifier: Apache-2.0
//! Linkerd's control plane APIs, so that an unmodified linkerd2-proxy runs under istiod-lite.
