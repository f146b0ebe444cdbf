# SPDX-License-Identifier: Apache-2.0
# Turns on LoadBalancer addresses alone, for a cluster that has a pod network. deploy/ipam includes it.
# The chart is generated from the resources: run `BLESS=1 cargo test -p e2e --lib chart` after changing one.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
- operator.yaml
- load-balancer.yaml
