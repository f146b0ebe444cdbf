# SPDX-License-Identifier: Apache-2.0
# For a lab without an API server, which would create this itself.
apiVersion: networking.k8s.io/v1
kind: ServiceCIDR
metadata: {name: kubernetes}
spec: {cidrs: [10.96.0.0/16, "fd96::/108"]}
