# SPDX-License-Identifier: Apache-2.0
# The CRDs. No other component includes them, because a cluster that has Cilium's own must keep those.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
- crds.yaml
- policies.yaml
