# Tests a tag such as v1.2.3, then attests and publishes the output of "make
# release". The version of every file is derived from the tag.
name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  test:
    uses: ./.github/workflows/test.yml
  govulncheck:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with: {persist-credentials: false}
      - uses: actions/setup-go@924ae3a1cded613372ab5595356fb5720e22ba16 # v6.5.0
        with: {go-version-file: .go-version, cache: false}
      - run: go run golang.org/x/vuln/cmd/govulncheck@v1.11.0 ./...
  release:
    needs: [test, govulncheck]
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    permissions:
      contents: write # to create the release
      packages: write # to push the image
      id-token: write # to sign the attestations
      attestations: write # to store them
    env:
      IMAGE: ghcr.io/etcd-parallax/parallax
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          fetch-depth: 0 # the version is derived from the tags
          persist-credentials: false
      - uses: actions/setup-go@924ae3a1cded613372ab5595356fb5720e22ba16 # v6.5.0
        with:
          go-version-file: .go-version
          cache: false # don't let another job's cached output into the release
      - run: make release VERSION="$GITHUB_REF_NAME"
      # Go records a different version if the tag is not valid for the module,
      # such as v2.0.0 without /v2 in the module path.
      - name: Check that the binary has the version of the tag
        run: go version -m bin/parallax-linux-amd64 | awk '$1 == "mod" {print $3}' | grep -Fx "$GITHUB_REF_NAME"
      # Attest before publishing, so that a failure cannot leave a release without attestations.
      - name: Attest the files
        uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with: {subject-checksums: bin/SHA256SUMS}
      - name: Compute the digest of the image
        id: image
        run: |
          skopeo inspect --raw oci-archive:bin/parallax-image.tar >"$RUNNER_TEMP/index.json"
          digest=$(skopeo manifest-digest "$RUNNER_TEMP/index.json")
          echo "digest=$digest" >>"$GITHUB_OUTPUT"
      - name: Attest the image
        uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with:
          subject-name: ${{ env.IMAGE }}
          subject-digest: ${{ steps.image.outputs.digest }}
      - name: Publish
        working-directory: bin
        env:
          GH_TOKEN: ${{ github.token }}
          REGISTRY_AUTH_FILE: ${{ runner.temp }}/registry-auth.json
        run: |
          skopeo login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$GH_TOKEN"
          skopeo copy --all --preserve-digests oci-archive:parallax-image.tar "docker://$IMAGE:$GITHUB_REF_NAME"
          mapfile -t files < <(cut -c67- SHA256SUMS)
          flags=(--verify-tag --generate-notes)
          if [[ $GITHUB_REF_NAME == *-* ]]; then flags+=(--prerelease); fi
          gh release create "$GITHUB_REF_NAME" "${flags[@]}" SHA256SUMS "${files[@]}"
