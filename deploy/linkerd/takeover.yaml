# SPDX-License-Identifier: Apache-2.0
# Points the names by which sidecars find Linkerd's control plane at istiod-lite. It replaces three of Linkerd's Services, so
# neither the chart nor the component installs it. `ambient migrate linkerd takeover` makes the same change, with the others that it needs.
# Edit it if Linkerd's namespace or the cluster's DNS domain is not the default.
apiVersion: v1
kind: Service
metadata:
  name: linkerd-identity-headless
  namespace: linkerd
spec:
  type: ExternalName
  externalName: istiod-l5d-identity.istio-system.svc.cluster.local
---
apiVersion: v1
kind: Service
metadata:
  name: linkerd-dst-headless
  namespace: linkerd
spec:
  type: ExternalName
  externalName: istiod-l5d-destination.istio-system.svc.cluster.local
---
apiVersion: v1
kind: Service
metadata:
  name: linkerd-policy
  namespace: linkerd
spec:
  type: ExternalName
  externalName: istiod-l5d-policy.istio-system.svc.cluster.local
