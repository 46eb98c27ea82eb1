# Build from the root of the repository: docker build -f docs/deploy/Dockerfile -t peernode:local .
FROM python:3.15-slim AS build
WORKDIR /src
COPY bin/requirements.txt ./
RUN python -m venv /opt/peernode \
    && /opt/peernode/bin/pip install --no-cache-dir --require-hashes -r requirements.txt
COPY pyproject.toml README.md LICENSE ./
COPY protocol protocol
COPY peernode peernode
RUN /opt/peernode/bin/pip install --no-cache-dir --no-deps .

FROM python:3.15-slim
# A new named volume inherits the owner of the directory that it is mounted on.
RUN groupadd --gid 10001 peernode \
    && useradd --no-log-init --uid 10001 --gid 10001 --home-dir /var/lib/peernode peernode \
    && install -d -o 10001 -g 10001 -m 0700 /var/lib/peernode
COPY --from=build /opt/peernode /opt/peernode
ENV PATH=/opt/peernode/bin:$PATH \
    PEERNODE_HOME=/var/lib/peernode \
    PEERNODE_LISTEN=:7755 \
    PEERNODE_HTTP=127.0.0.1:7750
# Kubernetes can verify runAsNonRoot only for a numeric user.
USER 10001:10001
VOLUME /var/lib/peernode
EXPOSE 7755 7750
# The check needs the HTTP port to stay 7750. A witness is never ready, so request /livez there instead of /readyz.
# The port may or may not use TLS. The certificate need not be valid for 127.0.0.1, so it is not verified.
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s \
    CMD ["python", "-c", "import http.client as h, ssl, sys\n\
c = h.HTTPSConnection('127.0.0.1', 7750, context=ssl._create_unverified_context())\n\
try: c.connect()\n\
except (ssl.SSLError, ConnectionResetError): c = h.HTTPConnection('127.0.0.1', 7750)\n\
c.request('GET', '/readyz'); sys.exit(c.getresponse().status != 200)"]
ENTRYPOINT ["peernode"]
CMD ["run"]
