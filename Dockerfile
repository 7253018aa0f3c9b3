# One image for both commands: `raftkv` (the node and its tools) and `raftkv-operator`.
FROM python:3.15-slim AS build

ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1
RUN python -m venv /opt/raftkv
COPY requirements/runtime.lock /src/requirements/
RUN /opt/raftkv/bin/python -m pip install --no-compile --require-hashes --no-deps -r /src/requirements/runtime.lock

# setuptools builds the project in a separate environment, to keep it out of the image.
COPY requirements/build.lock requirements/runtime.in /src/requirements/
COPY pyproject.toml LICENSE /src/
COPY node /src/node
COPY operator /src/operator
RUN python -m venv /opt/build \
    && /opt/build/bin/python -m pip install --require-hashes --no-deps -r /src/requirements/build.lock \
    && /opt/build/bin/python -m pip wheel --no-deps --no-build-isolation -w /wheels /src \
    && /opt/raftkv/bin/python -m pip install --no-deps --no-index /wheels/*.whl \
    && /opt/raftkv/bin/python -m pip check \
    && /opt/raftkv/bin/python -m pip uninstall -y pip

# The operator uses none of the Kubernetes client's API classes, and kopf only a few of its models.
# Importing the operator compiles those few, and fails the build if it needs a removed module.
RUN rm -r /opt/raftkv/lib/python*/site-packages/kubernetes/client/api \
        /opt/raftkv/lib/python*/site-packages/kubernetes/aio/client/api \
    && /opt/raftkv/bin/python -m compileall -q -j 0 -x 'kubernetes/(aio/)?client/models/' /opt/raftkv/lib \
    && /opt/raftkv/bin/python -c 'import raftkv_operator.controller.runtime'


FROM python:3.15-slim

# The root filesystem is read-only in Kubernetes, and the base image has no bytecode. Without this,
# every start would compile the standard library again.
RUN python -m compileall -q -j 0 -x '/(idlelib|site-packages|test|tkinter|turtledemo)/' \
    "$(python -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')"
ENV PATH=/opt/raftkv/bin:$PATH PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1
COPY --from=build /opt/raftkv /opt/raftkv
# Must match fsGroup and runAsUser of the pods.
USER 65532:65532
EXPOSE 7400 7401 7402 7403
CMD ["raftkv", "node"]
