# One image for all commands of Threefold. See docs/howto/run-as-a-service.md.
FROM debian:bookworm-slim AS build
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates gcc libc6-dev python3-dev python3-venv
COPY requirements.lock /source/
# The lock also has the tools for building and testing. All are verified here; the next step installs only what runs.
RUN python3 -m venv /opt/threefold \
    && /opt/threefold/bin/pip wheel --no-cache-dir --require-hashes --no-deps -r /source/requirements.lock -w /wheels
COPY pyproject.toml hatch_build.py README.md LICENSE /source/
COPY src /source/src
RUN /opt/threefold/bin/pip install --no-cache-dir --no-index --find-links /wheels /source

FROM debian:bookworm-slim
# ca-certificates: the store client needs them, even for plain HTTP. curl: health checks. tini: signals and orphans.
# The font and libfribidi0: letters of other scripts in the PDFs of the plan and of drills.
RUN apt-get update && apt-get install -y --no-install-recommends \
        ca-certificates curl fonts-dejavu-core libfribidi0 python3 tini tzdata \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 10001 threefold \
    && useradd --uid 10001 --gid 10001 --home-dir /var/lib/threefold --shell /usr/sbin/nologin threefold \
    && install -d -o threefold -g threefold -m 700 /var/lib/threefold
COPY --from=build /opt/threefold /opt/threefold
ENV PATH=/opt/threefold/bin:/usr/bin:/bin THREEFOLD_CONFIG=/etc/threefold/threefold.toml THREEFOLD_LOG=json
# `protect` starts no agent: the end of its container would kill a promoted PostgreSQL.
ENV THREEFOLD_AGENT_SERVICES=*
USER 10001:10001
ENTRYPOINT ["tini", "--", "threefold"]
CMD ["--help"]
