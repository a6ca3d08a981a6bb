# A minimal image with Berth and its shared libraries. It has no base image, shell or package manager.
#
#   cargo build --release
#   deploy/image-root target/release/berth target/image-root
#   docker build -t berth -f deploy/Dockerfile target/image-root
FROM scratch
COPY . /
USER 65532:65532
VOLUME /var/lib/berth
ENV BERTH_DATA_DIR=/var/lib/berth
# Client, peer and metrics ports.
EXPOSE 7400 7401 7402
STOPSIGNAL SIGTERM
ENTRYPOINT ["/usr/bin/berth"]
CMD ["server"]
