# A guest book on port 8080. It runs with "docker compose up", and from a bundle:
#
#   skep bundle create --from registry --platform linux/arm64 -o guestbook.skep
#   skep bundle deploy guestbook.skep
name: guestbook
x-skep-compose: true

services:
  web:
    image: nginx:stable
    command: [nginx, -g, "daemon off;"]
    restart: unless-stopped
    ports: ["${GUESTBOOK_PORT:-8080}:80"]
    volumes:
      - ./nginx.conf:/etc/nginx/nginx.conf:ro
      - ./site:/srv/site:ro
    depends_on: [app]

  app:
    image: python:3-slim
    command: [python3, -u, /app/guestbook.py]
    restart: unless-stopped
    stop_signal: SIGINT
    user: "65534"
    volumes:
      - ./app:/app:ro
    depends_on:
      db: {condition: service_healthy}

  db:
    image: redis:7
    command: [redis-server, /etc/redis.conf]
    restart: unless-stopped
    volumes:
      - ./redis.conf:/etc/redis.conf:ro
      - ./data:/data
    healthcheck:
      test: [CMD-SHELL, "redis-cli ping | grep -q PONG"]
      interval: 30s
      start_period: 1m
      start_interval: 1s
