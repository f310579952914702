# From the root of the repository:  docker build -f examples/deploy/Dockerfile -t ticker .
FROM python:3.15-slim
WORKDIR /app
COPY pyproject.toml README.md LICENSE ./
COPY swimring swimring
RUN pip install --no-cache-dir dumb-init '.[cli,seal,dashboard,metrics,postgres,examples]'

# Your service takes the place of these two.
COPY examples/ticker.py examples/fastapi_gateway.py examples/

USER 10001
EXPOSE 7979/tcp 7979/udp 8079/tcp
# The init reaps orphaned processes. Unlike a shell, it passes SIGTERM on, so that the node hands its keys over.
ENTRYPOINT ["dumb-init", "--single-child", "swimring"]
CMD ["run", "examples/ticker.py:app"]
