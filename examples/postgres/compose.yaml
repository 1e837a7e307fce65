# Three workers without volumes, on the ports 8001 to 8003. Set AIP_DATABASE_KEY and POSTGRES_PASSWORD first.
services:
  database:
    image: postgres:17
    environment:
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?}
    volumes: [database:/var/lib/postgresql/data]
    healthcheck: {test: pg_isready -h 127.0.0.1 -U postgres, interval: 2s}
  shop:
    build: {context: ../.., dockerfile: examples/postgres/Dockerfile}
    environment:
      AIP_DATABASE_URL: postgresql://postgres:${POSTGRES_PASSWORD}@database/postgres
      AIP_DATABASE_KEY: ${AIP_DATABASE_KEY:?}
      AIP_ENVIRONMENT: production  # Keep this out of .env, which people copy.
    depends_on:
      database: {condition: service_healthy}
    deploy: {replicas: 3}
    ports: ["127.0.0.1:8001-8003:8000"]
    restart: unless-stopped
    stop_grace_period: 60s
volumes:
  database:
