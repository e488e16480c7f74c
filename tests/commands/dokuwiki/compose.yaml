name: wiki
services:
  web:
    image: nginx:1
    mem_limit: 272m
    ports: ["8080:80"]
    volumes: ["./data:/srv/data:ro"]
    depends_on: {php: {condition: service_healthy}}
    restart: unless-stopped
  php:
    image: dokuwiki:1
    mem_limit: 272m
    volumes: ["./data:/var/lib/dokuwiki/data"]
    healthcheck: {test: "nc 127.0.0.1 9000 -e true", interval: 5s, start_period: 1m, start_interval: 200ms}
    restart: unless-stopped
