# SPDX-License-Identifier: Apache-2.0
# In dependency order. Each file is plain YAML and is applied as written.
# The chart is generated from these files: run `BLESS=1 cargo test -p e2e --lib chart` after changing one.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
- namespace.yaml
- quota.yaml
- crds.yaml
- crds-traffic.yaml
- crds-gateway.yaml
- admission.yaml
- istiod-lite.yaml
- redirect.yaml
- ztunnel.yaml
