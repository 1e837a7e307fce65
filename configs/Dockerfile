# The image of every node of a cluster, and of a platform in one container. Built from the checkout:
#
#   docker build -f configs/Dockerfile -t aip:0.1.0 .
#
# BASE may be any Debian with Python 3.14 and its venv. Nodes of one cluster use one image: Ray wants the same Python everywhere.
ARG BASE=python:3.14-slim-bookworm

FROM ${BASE}
# libatomic1: the policy engine links against it. rsync: `ray up` brings files into the container with it. wget: KubeRay's probes.
# util-linux and procps are there for `isolation: container` and for a look inside. tini reaps the processes that Ray leaves.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates libatomic1 procps rsync tini util-linux wget && \
    rm -rf /var/lib/apt/lists/*
RUN useradd --uid 1000 --create-home aip && install -d -o aip -g aip /opt/aip /var/lib/aip /var/lib/aip.nodes
USER aip
WORKDIR /home/aip
# The locked, hashed set first: it changes seldom, so a new version of AIP is a layer of a few megabytes.
COPY configs/locks/runtime.txt /opt/aip/
RUN python3 -m venv /opt/aip && /opt/aip/bin/pip install --no-cache-dir --disable-pip-version-check \
    --require-hashes --no-deps --only-binary :all: -r /opt/aip/runtime.txt
COPY --chown=aip:aip pyproject.toml setup.cfg setup.py README.md LICENSE agent_infrastructure_platform.py /tmp/source/
COPY --chown=aip:aip policies /tmp/source/policies
COPY --chown=aip:aip aip /tmp/source/aip
COPY --chown=aip:aip actors /tmp/source/actors
COPY --chown=aip:aip examples/hello /opt/aip/examples/hello
RUN /opt/aip/bin/pip install --no-cache-dir --disable-pip-version-check --no-deps /tmp/source && rm -rf /tmp/source/* && \
    /opt/aip/bin/aip version
ENV PATH=/opt/aip/bin:$PATH \
    AIP_HOME=/var/lib/aip \
    RAY_USAGE_STATS_ENABLED=0
# The platform's journals: without a volume they end with the container.
VOLUME /var/lib/aip
ENTRYPOINT ["tini", "--"]
# `aip up --foreground --gateway 0.0.0.0:8000 --behind-tls-proxy` also opens the gateway, for a proxy that ends TLS.
# Pods of configs/kubernetes run `aip cluster pod`.
CMD ["aip", "up", "--foreground"]
