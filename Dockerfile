# Builds an image that contains only the parallax binary and its license. It has
# no shell, runs as any user, and works with a read-only root file system. "make
# release" builds the same image without Docker.
#
# This file needs Docker's buildx plugin, because the legacy builder does not set
# BUILDPLATFORM and TARGETARCH.
#
#   docker buildx build --load -t parallax .
#   docker buildx build --platform linux/amd64,linux/arm64 -t parallax .
#
# The binary records its commit only if .git is in the build context, so build
# from a clone and not from a Git URL.
#
# To use a mirror, a digest or another base image, override these arguments, for
# example with --build-arg BASE_IMAGE=gcr.io/distroless/static-debian12.
ARG GO_IMAGE=golang:1.26
ARG BASE_IMAGE=scratch

FROM --platform=$BUILDPLATFORM $GO_IMAGE AS build
WORKDIR /src
# Whichever Go the image has, the build uses the version in .go-version.
COPY .go-version go.mod go.sum ./
RUN GOTOOLCHAIN=go$(cat .go-version) go mod download
COPY . .
ARG TARGETARCH
RUN make bin/parallax-linux-$TARGETARCH && mv bin/parallax-linux-$TARGETARCH /parallax

FROM $BASE_IMAGE
# These arguments set only the labels. Pass the Git tag and the commit hash.
ARG VERSION=v0.0.0-dev
ARG REVISION=
LABEL org.opencontainers.image.title="Parallax" \
      org.opencontainers.image.description="Detects data inconsistency between the members of an etcd cluster" \
      org.opencontainers.image.source="https://github.com/etcd-parallax/parallax" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="$VERSION" \
      org.opencontainers.image.revision="$REVISION"
COPY LICENSE /LICENSE
COPY --from=build /parallax /usr/local/bin/parallax
USER 65532:65532
ENTRYPOINT ["/usr/local/bin/parallax"]
