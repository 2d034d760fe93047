# One image for all commands of Threefold. See docs/howto/run-as-a-service.md.
# It has conda-forge's PostgreSQL 18. For another version, or for extensions, BASE names an image with those programs.
# Both images must be of the same Debian release.
# CRM=no leaves out the included CRM, the demo and their libraries.
ARG BUILD_BASE=debian:bookworm-slim
ARG BASE=${BUILD_BASE}

FROM ${BUILD_BASE} AS dependencies
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates gcc libc6-dev python3-dev python3-venv
WORKDIR /source
COPY requirements.lock ./
# The lock also has the tools for building and testing. All are verified here; /opt/threefold gets only what runs.
RUN python3 -m venv /opt/threefold \
    && /opt/threefold/bin/pip wheel --no-cache-dir --require-hashes --no-deps -r requirements.lock -w /wheels
COPY pyproject.toml ./
ARG CRM=yes
RUN list() { python3 -c "import tomllib; print(*tomllib.load(open('pyproject.toml', 'rb'))$1, sep='\n')"; } \
    && case "$CRM" in \
        yes) : > left-out.txt ;; \
        no) list "['tool']['threefold']['crm-libraries']" | sed 's/.*/^&[<>=]/' > left-out.txt ;; \
        *) echo "error: invalid CRM=$CRM; hint: use yes or no"; exit 1 ;; \
    esac \
    && list "['project']['dependencies']" | grep -v -f left-out.txt > runs.txt \
    && list "['build-system']['requires']" > builds.txt \
    && /opt/threefold/bin/pip install --no-cache-dir --no-index --find-links /wheels -r runs.txt \
    && /opt/threefold/bin/pip install --no-cache-dir --no-index --find-links /wheels -r builds.txt \
        --no-compile --target /tools

FROM dependencies AS package
ENV PYTHONPATH=/tools
# The WAL readers and what they import come first, so that other changes do not compile them again.
COPY hatch_build.py ./
COPY src/threefold/kernel/errors.py src/threefold/kernel/lsn.py src/threefold/kernel/postgres_versions.py \
    src/threefold/kernel/
COPY src/threefold/kernel/output/__init__.py src/threefold/kernel/output/finding.py \
    src/threefold/kernel/output/remedy.py src/threefold/kernel/output/
COPY src/threefold/postgres/wal src/threefold/postgres/wal
RUN touch src/threefold/__init__.py src/threefold/kernel/__init__.py src/threefold/postgres/__init__.py \
    && /opt/threefold/bin/python hatch_build.py
COPY . ./
ARG CRM=yes
RUN /opt/threefold/bin/pip install --no-cache-dir --no-index --no-deps --no-build-isolation --root /package . \
    && if [ "$CRM" = no ]; then rm -r /package/opt/threefold/lib/*/site-packages/threefold_crm; fi

# The programs contain the path of their folder, so it is the same here and in the image.
FROM ${BUILD_BASE} AS postgresql
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates python3-venv
COPY tools/image/requirements.lock tools/image/postgresql.py /source/
RUN python3 -m venv /installer \
    && /installer/bin/pip install --no-cache-dir --require-hashes --no-deps -r /source/requirements.lock \
    && /installer/bin/python /source/postgresql.py /opt/postgresql \
    && cd /opt/postgresql && rm -rf include man share/doc share/man lib/*.a

# PostgreSQL admits nobody to a database whose locale is missing. The official images, also Alpine's, use en_US.utf8.
# LOCALES adds others, such as "de_DE.UTF-8 sv_SE.UTF-8". They are compiled here, so that those of BASE stay as they are.
FROM ${BUILD_BASE} AS locales
RUN apt-get update && apt-get install -y --no-install-recommends locales
ARG LOCALES=
RUN mkdir -p /compiled/usr/lib/locale && for name in en_US.UTF-8 ${LOCALES}; do \
        localedef --no-archive --prefix /compiled -i "$(echo "$name" | sed 's/\.[^@]*//')" \
            -f "$(echo "${name#*.}" | sed 's/@.*//; s/^utf-*8$/UTF-8/i')" "$name" || exit 1; \
    done

FROM ${BASE}
USER root
COPY --from=locales /etc/debian_version /usr/share/threefold/
RUN release=$(cut -d . -f 1 /usr/share/threefold/debian_version) && grep -qs "^$release\b" /etc/debian_version \
    || { echo "error: BASE is not an image of Debian $release; hint: use one such as postgres:17-bookworm"; exit 1; }
# ca-certificates: the store client needs them, even for plain HTTP. curl: health checks. tini: signals and orphans.
# The font and libfribidi0: letters of other scripts in the PDFs of the plan and of drills.
RUN apt-get update && apt-get install -y --no-install-recommends \
        ca-certificates curl fonts-dejavu-core libfribidi0 python3 tini tzdata \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 10001 threefold \
    && useradd --uid 10001 --gid 10001 --home-dir /var/lib/threefold --shell /usr/sbin/nologin threefold \
    && install -d -o threefold -g threefold -m 700 /var/lib/threefold /var/lib/threefold-guard
COPY --from=locales /compiled/usr/lib/locale /usr/lib/locale
COPY --from=postgresql /opt/postgresql /opt/postgresql
# Threefold looks in Debian's folder, and follows the link. A PostgreSQL 18 of BASE stays, with its extensions.
RUN folder=/usr/lib/postgresql/18/bin && mkdir -p $folder \
    && if [ ! -e $folder/postgres ]; then ln -s /opt/postgresql/bin/postgres $folder; fi
COPY --from=dependencies /opt/threefold /opt/threefold
# `protect` starts no agent: the end of its container would kill a promoted PostgreSQL.
ENV PATH=/opt/threefold/bin:/usr/bin:/bin THREEFOLD_CONFIG=/etc/threefold/threefold.toml THREEFOLD_LOG=json \
    THREEFOLD_AGENT_SERVICES=* THREEFOLD_IMAGE=1
USER 10001:10001
STOPSIGNAL SIGTERM
ENTRYPOINT ["tini", "--", "threefold"]
CMD ["--help"]
COPY --from=package /package/opt/threefold /opt/threefold
