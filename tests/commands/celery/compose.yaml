name: tasks
x-app: &app
  image: tasks:1
  mem_limit: 300m
  user: app
  environment: {BROKER: "amqp://guest@broker"}
  volumes: ["media:/media"]
  depends_on: {broker: {condition: service_healthy}}
services:
  web:
    <<: *app
    command: gunicorn --bind :80 --threads 2 --keep-alive 3600 --timeout 0 tasks:web
    ports: ["8080:80"]
  worker:
    <<: *app
    command: python3 -m celery --app tasks:queue worker --concurrency 1 --loglevel info
  broker:
    image: rabbitmq:3
    volumes: ["queues:/var/lib/rabbitmq"]
    healthcheck: {test: "nc 127.0.0.1 5672 -e true", interval: 1m, start_period: 10m, start_interval: 2s}
volumes:
  media:
  queues:
