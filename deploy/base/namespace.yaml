# SPDX-License-Identifier: Apache-2.0
apiVersion: v1
kind: Namespace
metadata:
  name: istio-system
  labels:
    # The two DaemonSets need this level: they have NET_ADMIN and SYS_ADMIN and mount host paths, and redirect uses the host
    # network. istiod-lite alone passes `restricted`. Only mesh operators should be allowed to create pods here.
    pod-security.kubernetes.io/enforce: privileged
    # Pods in this namespace stay out of the mesh, regardless of namespace selectors.
    istio.io/dataplane-mode: none
    # Linkerd's webhooks skip this namespace, so that the control plane can start while they are down.
    config.linkerd.io/admission-webhooks: disabled
