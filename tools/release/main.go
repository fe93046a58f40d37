// Command release packages the binaries that "make release" has built. It needs
// neither a container engine nor a registry.
//
//	release NAME:TAG ARCHIVE BINARY...
//
// It writes a multi-platform container image to ARCHIVE, as a tar file in the
// OCI image layout. For each binary, it also writes a CycloneDX software bill of
// materials (SBOM) to BINARY.cdx.json.
//
// The output is reproducible: the same binaries produce the same bytes. "make
// image-check" verifies that the image matches the image built from the
// Dockerfile.
package main

import (
	"archive/tar"
	"bytes"
	"debug/buildinfo"
	"fmt"
	"io"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"time"

	cyclonedx "github.com/CycloneDX/cyclonedx-go"
	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/empty"
	"github.com/google/go-containerregistry/pkg/v1/layout"
	"github.com/google/go-containerregistry/pkg/v1/mutate"
	"github.com/google/go-containerregistry/pkg/v1/tarball"
	"github.com/google/go-containerregistry/pkg/v1/types"
)

// binaryPathInImage is the path of the binary, relative to the image's root.
const binaryPathInImage = "usr/local/bin/parallax"

func main() {
	if len(os.Args) < 4 {
		fmt.Fprintln(os.Stderr, "usage: release NAME:TAG ARCHIVE BINARY...")
		os.Exit(2)
	}
	if err := run(os.Args[1], os.Args[2], os.Args[3:]); err != nil {
		fmt.Fprintln(os.Stderr, "release:", err)
		os.Exit(1)
	}
}

func run(imageName, archivePath string, binaryPaths []string) error {
	var images []mutate.IndexAddendum
	for _, path := range binaryPaths {
		binary, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		info, err := buildinfo.Read(bytes.NewReader(binary))
		if err != nil {
			return fmt.Errorf("read build information from %s: %w", path, err)
		}
		if err := writeSBOM(path+".cdx.json", info); err != nil {
			return err
		}
		image, platform, err := buildImage(binary, info)
		if err != nil {
			return fmt.Errorf("build image for %s: %w", path, err)
		}
		images = append(images, mutate.IndexAddendum{Add: image, Descriptor: v1.Descriptor{Platform: platform}})
	}

	dir, err := os.MkdirTemp("", "parallax-release-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	ociLayout, err := layout.Write(dir, empty.Index)
	if err != nil {
		return err
	}

	index := mutate.AppendManifests(mutate.IndexMediaType(empty.Index, types.OCIImageIndex), images...)
	// When importing the archive, containerd reads the image name from the first
	// annotation, and other tools read it from the second.
	annotations := map[string]string{
		"io.containerd.image.name":          imageName,
		"org.opencontainers.image.ref.name": imageName,
	}
	if err := ociLayout.AppendIndex(index, layout.WithAnnotations(annotations)); err != nil {
		return err
	}
	return archiveDir(dir, archivePath)
}

// writeSBOM writes a CycloneDX document to path that lists the Go version and
// the modules recorded in a binary's build information.
func writeSBOM(path string, info *buildinfo.BuildInfo) error {
	newComponent := func(kind cyclonedx.ComponentType, name, version string) cyclonedx.Component {
		purl := "pkg:golang/" + name + "@" + url.QueryEscape(version)
		return cyclonedx.Component{BOMRef: purl, Type: kind, Name: name, Version: version, PackageURL: purl}
	}
	application := newComponent(cyclonedx.ComponentTypeApplication, info.Main.Path, info.Main.Version)
	libraries := []cyclonedx.Component{
		newComponent(cyclonedx.ComponentTypeLibrary, "stdlib", strings.TrimPrefix(info.GoVersion, "go")),
	}
	for _, module := range info.Deps {
		if module.Replace != nil {
			module = module.Replace
		}
		libraries = append(libraries, newComponent(cyclonedx.ComponentTypeLibrary, module.Path, module.Version))
	}

	bom := cyclonedx.NewBOM()
	bom.Metadata = &cyclonedx.Metadata{Component: &application}
	bom.Components = &libraries

	var buf bytes.Buffer
	encoder := cyclonedx.NewBOMEncoder(&buf, cyclonedx.BOMFileFormatJSON).SetPretty(true)
	if err := encoder.EncodeVersion(bom, cyclonedx.SpecVersion1_6); err != nil {
		return err
	}
	return os.WriteFile(path, buf.Bytes(), 0o644)
}

// buildImage returns a container image whose only file is the given binary. The
// platform and the timestamps come from the binary's build information.
func buildImage(binary []byte, info *buildinfo.BuildInfo) (v1.Image, *v1.Platform, error) {
	settings := map[string]string{}
	for _, setting := range info.Settings {
		settings[setting.Key] = setting.Value
	}
	platform := &v1.Platform{OS: settings["GOOS"], Architecture: settings["GOARCH"]}
	committedAt, err := time.Parse(time.RFC3339, settings["vcs.time"])
	if err != nil {
		// The binary was built without version control information.
		committedAt = time.Unix(0, 0).UTC()
	}

	layer, err := buildLayer(binary, committedAt)
	if err != nil {
		return nil, nil, err
	}
	base := mutate.ConfigMediaType(mutate.MediaType(empty.Image, types.OCIManifestSchema1), types.OCIConfigJSON)
	image, err := mutate.ConfigFile(base, &v1.ConfigFile{
		OS:           platform.OS,
		Architecture: platform.Architecture,
		Created:      v1.Time{Time: committedAt},
		RootFS:       v1.RootFS{Type: "layers"},
		Config:       v1.Config{User: "65532:65532", Entrypoint: []string{"/" + binaryPathInImage}},
	})
	if err != nil {
		return nil, nil, err
	}
	image, err = mutate.Append(image, mutate.Addendum{
		Layer:   layer,
		History: v1.History{Created: v1.Time{Time: committedAt}, CreatedBy: "make release"},
	})
	return image, platform, err
}

// buildLayer returns an image layer that contains binary at binaryPathInImage.
func buildLayer(binary []byte, modifiedAt time.Time) (v1.Layer, error) {
	var buf bytes.Buffer
	w := tar.NewWriter(&buf)
	if err := writeTarEntry(w, binaryPathInImage, 0o755, modifiedAt, binary); err != nil {
		return nil, err
	}
	if err := w.Close(); err != nil {
		return nil, err
	}
	open := func() (io.ReadCloser, error) {
		return io.NopCloser(bytes.NewReader(buf.Bytes())), nil
	}
	return tarball.LayerFromOpener(open, tarball.WithMediaType(types.OCILayer), tarball.WithCompressedCaching)
}

// archiveDir writes the files in dir to a tar archive. Owners, modes and
// timestamps are fixed, so that the archive does not depend on the build host.
func archiveDir(dir, archivePath string) error {
	out, err := os.Create(archivePath)
	if err != nil {
		return err
	}
	defer out.Close()

	w := tar.NewWriter(out)
	err = filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		content, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		name, err := filepath.Rel(dir, path)
		if err != nil {
			return err
		}
		return writeTarEntry(w, filepath.ToSlash(name), 0o644, time.Unix(0, 0), content)
	})
	if err != nil {
		return err
	}
	if err := w.Close(); err != nil {
		return err
	}
	return out.Close()
}

func writeTarEntry(w *tar.Writer, name string, mode int64, modifiedAt time.Time, content []byte) error {
	header := &tar.Header{Name: name, Mode: mode, ModTime: modifiedAt, Size: int64(len(content))}
	if err := w.WriteHeader(header); err != nil {
		return err
	}
	_, err := w.Write(content)
	return err
}
