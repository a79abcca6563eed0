# The Flotilla image: flotilla, flotilla-bench, a shell with a few file utilities, and the libraries that these need.
# Build it with `make image`, which compiles the binaries on the host and puts them in the build context.

# The source of the libraries and the shell: a Debian or Ubuntu image whose glibc is at least as new as the host's.
ARG BASE=debian:trixie-slim

FROM ${BASE} AS files
COPY bin /image/usr/local/bin/
COPY share/doc /image/usr/share/doc/
COPY collect-files /
RUN sh /collect-files /image

FROM scratch
COPY --from=files /image /
# A new volume that is mounted on one of these directories gets its owner.
COPY --from=files --chown=65532:65532 /empty /var/lib/flotilla
COPY --from=files --chown=65532:65532 /empty /var/lib/flotilla-faults
COPY --from=files --chown=65532:65532 /empty /var/tmp
LABEL org.opencontainers.image.title="Flotilla" \
      org.opencontainers.image.description="A sharded, replicated, transactional key-value store" \
      org.opencontainers.image.licenses="Apache-2.0"
ENV PATH=/usr/local/bin:/usr/bin
# Numeric, so that Kubernetes can verify runAsNonRoot.
USER 65532:65532
# gRPC clients, SQL clients, etcd clients, peers, HTTP.
EXPOSE 26257 5432 2379 26258 26280
ENTRYPOINT ["flotilla"]
CMD ["--help"]
