# SPDX-License-Identifier: Apache-2.0
# Each image contains only static binaries: no shell, libraries or packages. `build` prepares the build context.
FROM scratch AS istiod-lite
COPY istiod-lite /istiod-lite
USER 1337:1337
ENTRYPOINT ["/istiod-lite"]

FROM scratch AS ztunnel
ARG VERSION
ENV ISTIO_META_ISTIO_VERSION=culvert-$VERSION
COPY ztunnel /ztunnel
ENTRYPOINT ["/ztunnel"]

FROM scratch AS waypoint
ARG VERSION
ENV ISTIO_META_ISTIO_VERSION=culvert-$VERSION
COPY waypoint /waypoint
USER 1337:1337
ENTRYPOINT ["/waypoint"]

# The CNI plugin is next to the agent, under the name that container runtimes invoke.
FROM scratch AS redirect
COPY redirect /redirect
COPY redirect-cni /opt/cni/bin/istio-cni
ENTRYPOINT ["/redirect"]

# The agent copies the CNI plugin from its own directory to the node.
FROM scratch AS ipam
COPY ipam ipam-cni /
ENTRYPOINT ["/ipam"]
