# Five identical nodes behind nginx. README.md shows how to create the secrets.
name: peernode

x-node: &node
  build:
    context: ../..
    dockerfile: docs/deploy/Dockerfile
  environment:
    PEERNODE_SECRET_FILE: /run/secrets/cluster-secret
    # If your engine returns only one address for the shared alias, write node1,node2,node3,node4,node5.
    PEERNODE_SEED: peernode
    PEERNODE_EXPECT: "5" # the number of nodes, not a majority
    PEERNODE_HTTP: 0.0.0.0:7750
    PEERNODE_HTTP_TOKEN_FILE: /run/secrets/http-token
    PEERNODE_HTTP_HOST: peernode,proxy
    PEERNODE_REDIS: 0.0.0.0:6379 # for the other services of this file
    PEERNODE_REDIS_PASSWORD_FILE: /run/secrets/redis-password
  secrets: [cluster-secret, http-token, redis-password]
  networks:
    default:
      aliases: [peernode] # one DNS name for all nodes
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  restart: unless-stopped
  stop_grace_period: 30s

# Each node is a separate service, because the replicas of one service would share a named volume.
services:
  node1:
    <<: *node
    hostname: node1
    volumes: ["node1:/var/lib/peernode"]
  node2:
    <<: *node
    hostname: node2
    volumes: ["node2:/var/lib/peernode"]
  node3:
    <<: *node
    hostname: node3
    volumes: ["node3:/var/lib/peernode"]
  node4:
    <<: *node
    hostname: node4
    volumes: ["node4:/var/lib/peernode"]
  node5:
    <<: *node
    hostname: node5
    volumes: ["node5:/var/lib/peernode"]
  proxy:
    image: nginx:stable-alpine
    ports: ["127.0.0.1:8080:8080"]
    volumes: ["./nginx.conf:/etc/nginx/nginx.conf:ro"]
    restart: unless-stopped

volumes:
  node1:
  node2:
  node3:
  node4:
  node5:

secrets:
  cluster-secret:
    file: secrets/cluster-secret
  http-token:
    file: secrets/http-token
  redis-password:
    file: secrets/redis-password
