package launch

import "go.yaml.in/yaml/v4"

// UnmarshalYAML11 is like [yaml.Unmarshal], but treats unquoted values such as yes and off as
// booleans, as YAML 1.1 does. etcd and the kubelet follow YAML 1.1, and would reject our copy of
// their configuration if "hostNetwork: yes" had turned into a string.
func UnmarshalYAML11(content []byte, out any) error {
	var document yaml.Node
	if err := yaml.Unmarshal(content, &document); err != nil || document.IsZero() {
		return err
	}
	convertYAML11Booleans(&document)
	return document.Decode(out)
}

// convertYAML11Booleans rewrites the YAML 1.1 booleans in and below node to true or false. It
// leaves mapping keys and quoted strings (whose Style is not zero) alone.
func convertYAML11Booleans(node *yaml.Node) {
	if node.Kind == yaml.ScalarNode && node.Style == 0 {
		switch node.Value {
		case "y", "Y", "yes", "Yes", "YES", "on", "On", "ON":
			node.Tag = "!!bool"
			node.Value = "true"
		case "n", "N", "no", "No", "NO", "off", "Off", "OFF":
			node.Tag = "!!bool"
			node.Value = "false"
		}
	}

	// The children of a mapping alternate between keys and values.
	for i, child := range node.Content {
		if isKey := node.Kind == yaml.MappingNode && i%2 == 0; !isKey {
			convertYAML11Booleans(child)
		}
	}
}
