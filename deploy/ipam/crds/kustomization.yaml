# SPDX-License-Identifier: Apache-2.0
# The CRDs. No other component includes them, because a cluster that has Cilium's own must keep those.
# The chart is generated from the resources: run `BLESS=1 cargo test -p e2e --lib chart` after changing one.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
- crds.yaml
