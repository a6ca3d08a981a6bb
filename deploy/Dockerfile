# Builds Berth from source. The image holds the binary and its shared libraries, and no shell or package manager.
#
#   docker build -t berth -f deploy/Dockerfile .
FROM rust:1-bookworm AS build
RUN cargo install --locked --debug cargo-bundle-licenses
WORKDIR /src
COPY . .
RUN RUSTFLAGS="" cargo build --release --locked -p berth && deploy/image-root target/release/berth /image
RUN install -D -m 0644 -t /image/usr/share/doc/berth LICENSE && deploy/notices /image/usr/share/doc/berth/THIRD-PARTY.yaml

FROM scratch
COPY --from=build /image /
# A new volume inherits the owner and the mode of the data directory.
COPY --from=build --chown=65532:65532 /image/var/lib /var/lib
USER 65532:65532
VOLUME /var/lib/berth
ENV BERTH_DATA_DIR=/var/lib/berth
# Client, peer and metrics ports.
EXPOSE 7400 7401 7402
STOPSIGNAL SIGTERM
ENTRYPOINT ["/usr/bin/berth"]
CMD ["server"]
