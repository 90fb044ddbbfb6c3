# The image of all pods in this directory. We have not built it. Run these commands in the repository:
#
#   make wheel
#   docker build --file deploy/Dockerfile --tag registry.example.com/rayqueue:0.9.0 .
#
# If you choose another version of Ray, also change rayVersion in the manifests.
FROM rayproject/ray:2.61.0-py314
SHELL ["/bin/bash", "-o", "pipefail", "-c"]

# The compiler builds rayqueue's extension. Ubuntu's archive drops old versions, so this package is not pinned.
USER 0
# hadolint ignore=DL3008
RUN apt-get update && apt-get install --yes --no-install-recommends g++ && rm -rf /var/lib/apt/lists/*
USER 1000

# The image keeps its own version of Ray, and the other dependencies get the versions in constraints.txt.
COPY dist/rayqueue-0.9.0.tar.gz constraints.txt /tmp/
RUN { grep -v ^ray== /tmp/constraints.txt; pip list --format=freeze | grep ^ray==; } > /tmp/image-constraints.txt \
    && PIP_CONSTRAINT=/tmp/image-constraints.txt PIP_BUILD_CONSTRAINT=/tmp/image-constraints.txt RAYQUEUE_CODEC=compiled \
       pip install --no-cache-dir "rayqueue[all] @ file:///tmp/rayqueue-0.9.0.tar.gz"

# Replace the Python programs with your own.
WORKDIR /app
ENV PYTHONPATH=/app
COPY deploy/boot.sh deploy/bucket_job.py deploy/pipeline.py deploy/review_job.py deploy/upload_service.py ./
