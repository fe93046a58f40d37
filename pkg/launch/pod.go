package launch

import (
	"bytes"
	"errors"
	"io"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"
)

// A Pod holds the fields of a manifest that identify the Pod and determine its programs' settings.
type Pod struct {
	Metadata struct {
		Name   string
		Labels map[string]string
	}
	Spec struct {
		Containers []Container
		Volumes    []struct {
			Name     string
			HostPath struct{ Path string } `yaml:"hostPath"`
		}
	}
}

// A Container is a container of a [Pod].
type Container struct {
	Name          string
	Command, Args []string
	Env           []struct {
		Name, Value string
		ValueFrom   any `yaml:"valueFrom"`
	}
	VolumeMounts []struct {
		Name        string
		MountPath   string `yaml:"mountPath"`
		SubPath     string `yaml:"subPath"`
		SubPathExpr string `yaml:"subPathExpr"`
	} `yaml:"volumeMounts"`
}

// ParsePod decodes a manifest in YAML or JSON. Like the kubelet, it accepts a repeated key, and uses the
// last value.
func ParsePod(manifest []byte) (Pod, error) {
	var pod Pod
	loader, err := yaml.NewLoader(bytes.NewReader(manifest), yaml.WithV3Defaults(), yaml.WithUniqueKeys(false))
	if err == nil {
		err = loader.Load(&pod)
	}
	if errors.Is(err, io.EOF) {
		return Pod{}, nil // the file has no document
	}
	return pod, err
}

// ParseContainer returns the process of the manifest's container with the given name, or else of its
// first container.
func ParseContainer(manifest []byte, name string) (Process, error) {
	pod, err := ParsePod(manifest)
	if err != nil {
		return Process{}, err
	}
	if len(pod.Spec.Containers) == 0 {
		return Process{}, errors.New("the manifest has no container")
	}
	i := slices.IndexFunc(pod.Spec.Containers, func(c Container) bool { return c.Name == name })
	return pod.Spec.Containers[max(i, 0)].Process(), nil
}

// Process returns what the kubelet starts for c. Like the kubelet, it expands $(NAME) if the
// variable is defined. A variable whose value is not in the manifest has the value "$(NAME)".
func (c Container) Process() Process {
	env := map[string]string{}
	expand := func(s string) string {
		pairs := []string{"$$", "$"}
		for name, value := range env {
			pairs = append(pairs, "$("+name+")", value)
		}
		return strings.NewReplacer(pairs...).Replace(s)
	}

	for _, variable := range c.Env {
		env[variable.Name] = expand(variable.Value)
		if variable.ValueFrom != nil {
			env[variable.Name] = "$(" + variable.Name + ")"
		}
	}
	command := slices.Concat(c.Command, c.Args)
	for i := range command {
		command[i] = expand(command[i])
	}
	return newProcess(command, env)
}
