# A three-node cluster on one machine, for evaluation. In production, give each node its own machine and disk.
#
#   (build the image `berth` first: see deploy/Dockerfile)
#   docker compose -p berth -f deploy/compose.yaml up -d
#   berth --endpoints 127.0.0.1:7410,127.0.0.1:7420,127.0.0.1:7430 cluster status
#
# Berth has no authentication, so ports are published only on loopback and peers use a private network.
x-node: &node
  image: berth
  restart: unless-stopped
  # Allows time to transfer leadership and write a final checkpoint.
  stop_grace_period: 60s
  # File descriptors for client connections, the log and the page store.
  ulimits: { nofile: 65536 }
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  networks: [berth]

services:
  n1:
    <<: *node
    command: &command
      - server
      - --insecure
      - --listen=0.0.0.0:7400
      - --peer-listen=0.0.0.0:7401
      - --http-listen=0.0.0.0:7402
      - --bootstrap=n1=n1:7401,n2=n2:7401,n3=n3:7401
    environment:
      BERTH_NODE_NAME: n1
      BERTH_ADVERTISE: 127.0.0.1:7410
      BERTH_PEER_ADVERTISE: n1:7401
    ports: ["127.0.0.1:7410:7400", "127.0.0.1:7412:7402"]
    volumes: ["n1:/var/lib/berth"]
  n2:
    <<: *node
    command: *command
    environment:
      BERTH_NODE_NAME: n2
      BERTH_ADVERTISE: 127.0.0.1:7420
      BERTH_PEER_ADVERTISE: n2:7401
    ports: ["127.0.0.1:7420:7400", "127.0.0.1:7422:7402"]
    volumes: ["n2:/var/lib/berth"]
  n3:
    <<: *node
    command: *command
    environment:
      BERTH_NODE_NAME: n3
      BERTH_ADVERTISE: 127.0.0.1:7430
      BERTH_PEER_ADVERTISE: n3:7401
    ports: ["127.0.0.1:7430:7400", "127.0.0.1:7432:7402"]
    volumes: ["n3:/var/lib/berth"]

networks:
  berth:

volumes:
  n1:
  n2:
  n3:
