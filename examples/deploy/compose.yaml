# Three nodes, PostgreSQL for durable keys, and an HTTP gateway. From the root of the repository:
#
#   export SWIMRING_SECRET=$(openssl rand -hex 32)
#   export PGPASSWORD=$(openssl rand -hex 16)     # keep it: the volume of the database does
#   docker compose -f examples/deploy/compose.yaml up --build
#   curl -X POST 'http://localhost:8000/ticker/price?key=ACME'
x-node: &node
  image: ticker
  pull_policy: never # n1 builds it
  environment: &environment
    SWIMRING_CLUSTER: ticker # durable keys are stored under this name; the default changes with the first service
    SWIMRING_SECRET: ${SWIMRING_SECRET:?export SWIMRING_SECRET=$$(openssl rand -hex 32)}
    SWIMRING_ENCRYPT: require # from a release without it: roll with auto first, then a second time with require
    SWIMRING_LISTEN: 0.0.0.0:7979
    SWIMRING_JOIN: n1:7979,n2:7979,n3:7979
    SWIMRING_EXPECT: "2" # more than half of the nodes: one cluster after a common start
    SWIMRING_PROFILE: lan
    SWIMRING_WEBSOCKET_TIMEOUT: 60s # with --http, ends the WebSockets of clients that are gone
    SWIMRING_STORAGE: postgresql://ticker@database/ticker # opened only by services with durable keys
    PGPASSWORD: ${PGPASSWORD:?export PGPASSWORD=$$(openssl rand -hex 16)}
  depends_on:
    database: { condition: service_healthy }
  healthcheck:
    test: ["CMD", "python", "-c", "import urllib.request; urllib.request.urlopen('http://localhost:8079/readyz')"]
    interval: 5s
  stop_grace_period: 330s # longer than consumers (10 s), a hand-off (up to 300 s) and --drain-within (2 s)
  restart: on-failure # a node that was drained ends with status 0 and stays away

services:
  n1:
    <<: *node
    build: { context: ../.., dockerfile: examples/deploy/Dockerfile } # only here: builds of one tag would collide
    pull_policy: build
    environment:
      <<: *environment
      SWIMRING_NAME: n1
      SWIMRING_ADVERTISE: n1
      SWIMRING_ADMIN: 0.0.0.0:8079
      SWIMRING_ADMIN_HOST: localhost,127.0.0.1 # opens the dashboard to the published port, and to these containers
    ports: ["127.0.0.1:8079:8079"] # the dashboard of the whole cluster, for this machine only
  n2:
    <<: *node
    environment: { <<: *environment, SWIMRING_NAME: n2, SWIMRING_ADVERTISE: n2 }
  n3:
    <<: *node
    environment: { <<: *environment, SWIMRING_NAME: n3, SWIMRING_ADVERTISE: n3 }

  database:
    image: postgres:18 # it refuses a volume of an earlier version: dump that with pg_dump, and restore it here
    environment: { POSTGRES_USER: ticker, POSTGRES_PASSWORD: "${PGPASSWORD}" }
    volumes: ["database:/var/lib/postgresql"]
    healthcheck:
      test: ["CMD", "pg_isready", "--host=localhost", "--username=ticker"]
      interval: 2s
      retries: 30
    restart: on-failure

  gateway:
    image: ticker
    pull_policy: never
    init: true
    entrypoint: ["uvicorn", "examples.fastapi_gateway:gateway", "--host", "0.0.0.0", "--port", "8000"]
    environment:
      TICKER_NODES: n1:7979 n2:7979 n3:7979
      SWIMRING_SECRET: ${SWIMRING_SECRET}
    ports: ["127.0.0.1:8000:8000"]
    depends_on:
      n1: { condition: service_healthy }

volumes:
  database:
