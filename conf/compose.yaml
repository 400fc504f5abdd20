# A broker on a shared store, with its PostgreSQL and S3 server, for one machine; see docs/guides/deployment.md.
#   docker compose -f conf/compose.yaml up --build --wait
# There is no TLS and no token, so only the broker's ports are published, and only on 127.0.0.1.
name: jjq

services:
  broker:
    build: {context: .., dockerfile: conf/Containerfile}
    environment:
      JJQ_STORE: postgresql://jjq@postgres:5432/jjq
      JJQ_DATA: s3://jjq/data?endpoint_override=s3:9000&scheme=http&region=us-east-1&allow_bucket_creation=true
      # Kafka's clients use 127.0.0.1:9092 on this machine, and broker:29092 in other containers.
      JJQ_ADVERTISE_HOST: ${JJQ_ADVERTISE_HOST:-127.0.0.1}
      JJQ_SECOND_KAFKA_PORT: "29092"
      JJQ_ADVERTISE_SECOND_KAFKA_HOST: broker
      # Lets other containers, such as Prometheus, reach HTTP by the service's name.
      JJQ_ORIGINS: http://broker:4751
      JJQ_ALLOW_INSECURE: "true"
      PGPASSWORD: &database-password ${POSTGRES_PASSWORD:-local-password}
      AWS_ACCESS_KEY_ID: &bucket-user jjq
      AWS_SECRET_ACCESS_KEY: &bucket-password ${S3_PASSWORD:-local-password}
      AWS_EC2_METADATA_DISABLED: "true"
    ports:
      - 127.0.0.1:4750:4750
      - 127.0.0.1:4751:4751
      - 127.0.0.1:9092:9092
    depends_on:
      postgres: {condition: service_healthy}
      s3: {condition: service_healthy}
    healthcheck:
      test: [CMD, python, -c, "import urllib.request; urllib.request.urlopen('http://127.0.0.1:4751/readyz')"]
      interval: 5s
      start_period: 60s
    # Longer than stop_grace_s, so that requests finish and clients are notified.
    stop_grace_period: 30s
    restart: unless-stopped

  postgres:
    image: docker.io/library/postgres:18
    environment:
      POSTGRES_USER: jjq
      POSTGRES_PASSWORD: *database-password
      POSTGRES_DB: jjq
    volumes:
      - postgres:/var/lib/postgresql
    healthcheck:
      # Over TCP, because the image first runs a temporary server that has only a Unix socket.
      test: [CMD, pg_isready, --dbname, "postgresql://jjq@127.0.0.1:5432/jjq"]
      interval: 5s
      start_period: 60s
    restart: unless-stopped

  s3:
    image: docker.io/chrislusf/seaweedfs:4.18
    # SeaweedFS acknowledges uploads without syncing them, so a power failure or kernel crash can lose committed
    # records. If you cannot accept that, use an object store with durable writes instead of this service.
    # Only the S3 port checks credentials, so the other ports stay inside the container.
    command:
      - server
      - -dir=/data
      - -ip=127.0.0.1
      - -master.telemetry=false
      - -master.volumePreallocate=false
      - -master.volumeSizeLimitMB=256
      - -volume.max=0
      - -s3
      - -s3.ip.bind=0.0.0.0
      - -s3.port=9000
      - -s3.port.iceberg=0
    environment:
      AWS_ACCESS_KEY_ID: *bucket-user
      AWS_SECRET_ACCESS_KEY: *bucket-password
    volumes:
      - seaweedfs:/data
    healthcheck:
      test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:9000/healthz"]
      interval: 5s
      start_period: 60s
    restart: unless-stopped

volumes:
  postgres:
  seaweedfs:
