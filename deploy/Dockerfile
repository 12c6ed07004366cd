# Three images from one program, without a real shell: Dolmen's own, and replacements of etcd's and Bitnami's. See docs/containers.md.
#
#   docker build --file deploy/Dockerfile --tag dolmen .
#   docker build --file deploy/Dockerfile --target etcd --tag dolmen-etcd .
#   docker build --file deploy/Dockerfile --target bitnami --tag dolmen-bitnami .
#
# `make release` builds them from this file without Docker. After FROM scratch, use only what tools/images understands.

FROM --platform=$BUILDPLATFORM golang:1.26 AS build
WORKDIR /src
COPY go.mod go.sum ./
RUN go mod download
COPY . .
ARG TARGETARCH
RUN make static GOARCH=$TARGETARCH && tools/layout.sh images bin/static/dolmen /

FROM scratch AS etcd
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
COPY --from=build /etcd /
ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
# Without --data-dir the data is in this directory, and the user is root, as in etcd's image.
WORKDIR /var/lib/etcd/
EXPOSE 2379 2380
CMD ["/usr/local/bin/etcd"]

FROM scratch AS bitnami
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
COPY --from=build /bitnami /
COPY --from=build --chown=1001:0 /bitnami-data /bitnami
ENV PATH=/opt/bitnami/etcd/bin:/bin
ENV DOLMEN_IMAGE_DEFAULTS=bitnami
# For commands such as dolmen reset-password.
ENV ETCD_DATA_DIR=/bitnami/etcd/data
USER 1001:0
WORKDIR /opt/bitnami/etcd
EXPOSE 2379 2380
CMD ["/opt/bitnami/etcd/bin/etcd"]

FROM scratch AS dolmen
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
COPY --from=build /dolmen /
COPY --from=build --chown=65532:65532 /data /var/lib/dolmen
ENV PATH=/usr/local/bin
# The member then guards the volume, and warns if arguments have discarded the defaults below.
ENV DOLMEN_IN_IMAGE=dolmen
USER 65532:65532
# Without --data-dir the data is in this directory as well.
WORKDIR /var/lib/dolmen
VOLUME /var/lib/dolmen
EXPOSE 2379 2380
# With TLS it needs ETCDCTL_ENDPOINTS and ETCDCTL_CACERT in the environment, with users ETCDCTL_USER=name:password of any of them.
HEALTHCHECK --start-period=60s CMD ["/usr/local/bin/dolmen", "ctl", "endpoint", "health"]
STOPSIGNAL SIGTERM
ENTRYPOINT ["/usr/local/bin/dolmen"]
# The data directory is /var/lib/dolmen/data, and clients connect to 0.0.0.0:2379. Variables override both.
CMD ["--image-defaults=dolmen"]
