# SPDX-License-Identifier: Apache-2.0
# Images of one static program each, and of nothing else: no shell, no library, no package. `build` fills the context.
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

# The plugin lies beside the agent, under the name by which runtimes call it.
FROM scratch AS redirect
COPY redirect /redirect
COPY redirect-cni /opt/cni/bin/istio-cni
ENTRYPOINT ["/redirect"]
