# SPDX-License-Identifier: Apache-2.0
# Turns on LoadBalancer addresses alone, for a cluster that has a pod network. deploy/ipam includes it.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
- operator.yaml
- load-balancer.yaml
