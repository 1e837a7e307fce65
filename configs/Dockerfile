# The image of every node of a cluster, and of a platform in one container. Built from the checkout:
#
#   docker build -f configs/Dockerfile -t aip:0.1.0 .
#
# BASE may be any Debian with Python 3.11 to 3.13 and its venv. Nodes of one cluster use one image: Ray wants the same Python everywhere.
ARG BASE=python:3.11-slim-bookworm

FROM ${BASE} AS environment
WORKDIR /source
RUN python3 -m venv /opt/aip
# The locked, hashed set first: it changes seldom, and the layer is kept.
COPY configs/locks/runtime.txt ./
RUN /opt/aip/bin/pip install --no-cache-dir --disable-pip-version-check \
    --require-hashes --no-deps --only-binary :all: -r runtime.txt
COPY pyproject.toml setup.cfg README.md LICENSE agent_infrastructure_platform.py ./
COPY policies ./policies
COPY aip ./aip
COPY actors ./actors
RUN /opt/aip/bin/pip install --no-cache-dir --disable-pip-version-check --no-deps . && /opt/aip/bin/aip version

FROM ${BASE}
# libatomic1: the policy engine links against it. rsync: `ray up` brings files into the container with it. wget: KubeRay's probes.
# util-linux and procps are there for `isolation: container` and for whoever looks inside.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates libatomic1 procps rsync util-linux wget && \
    rm -rf /var/lib/apt/lists/*
RUN useradd --uid 1000 --create-home aip && install -d -o aip -g aip /var/lib/aip /var/lib/aip.nodes
COPY --from=environment --chown=aip:aip /opt/aip /opt/aip
COPY --chown=aip:aip examples/hello /opt/aip/examples/hello
ENV PATH=/opt/aip/bin:$PATH \
    AIP_HOME=/var/lib/aip \
    RAY_USAGE_STATS_ENABLED=0
USER aip
WORKDIR /home/aip
# The platform's journals: without a volume they end with the container.
VOLUME /var/lib/aip
CMD ["aip", "version"]
