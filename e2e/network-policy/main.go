// SPDX-License-Identifier: Apache-2.0

// Runs the generated cases of policy-assistant against a lab. The cases, the expected results and their comparison are
// policy-assistant's. This program supplies the pods' servers, and probes from their network namespaces.
package main

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/sirupsen/logrus"
	"golang.org/x/sys/unix"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/util/retry"
	"sigs.k8s.io/network-policy-api/policy-assistant/pkg/connectivity"
	"sigs.k8s.io/network-policy-api/policy-assistant/pkg/connectivity/probe"
	"sigs.k8s.io/network-policy-api/policy-assistant/pkg/generator"
	"sigs.k8s.io/network-policy-api/policy-assistant/pkg/kube"
	"sigs.k8s.io/network-policy-api/policy-assistant/pkg/worker"
)

// The cases must not see these.
var meshLabels = map[string]string{"istio.io/dataplane-mode": "ambient", "culvert.io/udp": "enabled"}

type lab struct {
	*kube.Kubernetes
	// none, half or all
	mesh string
	// The directory of the pods' network namespaces.
	netns string
	// The address of each Service, by its host name.
	services sync.Map
	// How many batches of probes the current case has sent.
	batches atomic.Int64
}

func (l *lab) isInMesh(namespace, pod string) bool {
	return l.mesh == "all" || l.mesh == "half" && (namespace[0]+pod[0])%2 == 0
}

func (l *lab) withMeshLabels(namespace, pod string, labels map[string]string) map[string]string {
	all := map[string]string{}
	maps.Copy(all, labels)
	if l.isInMesh(namespace, pod) {
		maps.Copy(all, meshLabels)
	}
	return all
}

// CreatePod returns when the pod runs, and is captured if it is in the mesh.
func (l *lab) CreatePod(original *corev1.Pod) (*corev1.Pod, error) {
	pod := original.DeepCopy()
	pod.Labels = l.withMeshLabels(pod.Namespace, pod.Name, pod.Labels)
	for i, container := range pod.Spec.Containers {
		port := container.Ports[0]
		server := map[corev1.Protocol]string{corev1.ProtocolTCP: "echo", corev1.ProtocolUDP: "udp-echo"}[port.Protocol]
		pod.Spec.Containers[i] = corev1.Container{
			Name: container.Name, Image: "culvert/app", Ports: container.Ports,
			Args: []string{fmt.Sprintf("%s=%d", server, port.ContainerPort)},
		}
	}

	// A pod of an earlier case may still have the name.
	created := false
	for deadline := time.Now().Add(2 * time.Minute); time.Now().Before(deadline); time.Sleep(200 * time.Millisecond) {
		if !created {
			_, err := l.Kubernetes.CreatePod(pod)
			created = err == nil
			continue
		}
		current, err := l.GetPod(pod.Namespace, pod.Name)
		if err != nil {
			return nil, err
		}
		isCaptured := current.Annotations["culvert.io/udp-redirection"] == "enabled"
		if current.Status.Phase == corev1.PodRunning && isCaptured == l.isInMesh(pod.Namespace, pod.Name) {
			return current, nil
		}
	}
	return nil, fmt.Errorf("pod %s/%s did not start", pod.Namespace, pod.Name)
}

func (l *lab) SetPodLabels(namespace, name string, labels map[string]string) (pod *corev1.Pod, err error) {
	err = retry.RetryOnConflict(retry.DefaultRetry, func() (err error) {
		pod, err = l.Kubernetes.SetPodLabels(namespace, name, l.withMeshLabels(namespace, name, labels))
		return err
	})
	return pod, err
}

func (l *lab) GetPodsInNamespace(namespace string) ([]corev1.Pod, error) {
	pods, err := l.Kubernetes.GetPodsInNamespace(namespace)
	for _, pod := range pods {
		for key := range meshLabels {
			delete(pod.Labels, key)
		}
	}
	return pods, err
}

func (l *lab) CreateService(service *corev1.Service) (*corev1.Service, error) {
	created, err := l.Kubernetes.CreateService(service)
	if err == nil {
		l.services.Store(kube.QualifiedServiceAddress(service.Name, service.Namespace), created.Spec.ClusterIP)
	}
	return created, err
}

// ExecuteRemoteCommand takes the place of `/worker --jobs BATCH`.
func (l *lab) ExecuteRemoteCommand(namespace, pod, _ string, command []string) (string, string, error, error) {
	var batch worker.Batch
	if err := json.Unmarshal([]byte(command[2]), &batch); err != nil {
		return "", "", nil, err
	}
	netns, err := os.Open(filepath.Join(l.netns, "pod_"+namespace+"_"+pod))
	if err != nil {
		return "", "", nil, err
	}
	defer netns.Close()

	// A denial is a timeout, so the first round is quick. Each retry waits longer, in case the machine is busy.
	const pods = 9
	timeout := time.Duration(1+(l.batches.Add(1)-1)/pods) * time.Second

	results := make([]worker.Result, len(batch.Requests))
	failures := make([]error, len(results))
	var group sync.WaitGroup
	for i := range results {
		group.Add(1)
		go func(result *worker.Result, request *worker.Request, failure *error) {
			defer group.Done()
			// The thread ends with this goroutine.
			runtime.LockOSThread()
			result.Request = request
			if *failure = unix.Setns(int(netns.Fd()), unix.CLONE_NEWNET); *failure != nil {
				return
			}
			if err := l.echo(request, timeout); err != nil {
				result.Error = err.Error()
			}
		}(&results[i], batch.Requests[i], &failures[i])
	}
	group.Wait()

	output, err := json.Marshal(results)
	return string(output), "", nil, errors.Join(append(failures, err)...)
}

// A byte must come back, because a proxy completes the handshake also of a connection that it denies.
func (l *lab) echo(request *worker.Request, timeout time.Duration) error {
	host := request.Host
	if address, ok := l.services.Load(host); ok {
		host = address.(string)
	}
	if net.ParseIP(host) == nil {
		return fmt.Errorf("%q is no address", host)
	}

	deadline := time.Now().Add(timeout)
	dialer := net.Dialer{Deadline: deadline}
	connection, err := dialer.Dial(strings.ToLower(string(request.Protocol)), net.JoinHostPort(host, strconv.Itoa(request.Port)))
	if err != nil {
		return err
	}
	defer connection.Close()
	if err := connection.SetDeadline(deadline); err != nil {
		return err
	}
	if _, err := connection.Write([]byte{1}); err != nil {
		return err
	}
	_, err = connection.Read(make([]byte, 1))
	return err
}

func run(l *lab, include []string) error {
	client, err := kube.NewKubernetesForContext("")
	if err != nil {
		return err
	}
	client.RestConfig.QPS = -1
	if client.ClientSet, err = kubernetes.NewForConfig(client.RestConfig); err != nil {
		return err
	}
	l.Kubernetes = client

	namespaces := []string{"x", "y", "z"}
	protocols := []corev1.Protocol{corev1.ProtocolTCP, corev1.ProtocolUDP}
	resources, err := probe.NewDefaultResources(l, namespaces, []string{"a", "b", "c"}, []int{80, 81}, protocols, nil, 60, true, "")
	if err != nil {
		return err
	}
	target, err := resources.GetPod("z", "c")
	if err != nil {
		return err
	}

	// Kubernetes leaves undefined whether a policy applies to a pod's connections to itself.
	// A retry repeats all probes, and all must then match.
	interpreter := connectivity.NewInterpreter(l, resources, &connectivity.InterpreterConfig{
		ResetClusterBeforeTestCase: true, VerifyClusterStateBeforeTestCase: true,
		KubeProbeRetries: 5, PerturbationWaitSeconds: 1, BatchJobs: true, IgnoreLoopback: true,
	})
	printer := connectivity.Printer{IgnoreLoopback: true}
	cases := generator.NewTestCaseGenerator(true, target.IP, namespaces, include, nil).GenerateTestCases()

	passed, probes := 0, 0
	for i, testCase := range cases {
		l.batches.Store(0)
		result := interpreter.ExecuteTestCase(testCase)
		if result.Err != nil {
			return fmt.Errorf("case %d, %s: %w", i+1, testCase.Description, result.Err)
		}
		for _, count := range result.ResultsByProtocol()[true] {
			probes += count
		}
		if result.Passed(true) {
			passed++
		} else {
			printer.PrintTestCaseResult(result)
		}
		retries := 0
		for _, step := range result.Steps {
			retries += len(step.KubeProbes) - 1
		}
		fmt.Printf("case %d: passed=%t: %s (retries: %d)\n", i+1, result.Passed(true), testCase.Description, retries)
	}

	fmt.Printf("mesh=%s: %d of %d cases passed, with %d matching probes\n", l.mesh, passed, len(cases), probes)
	if passed == 0 || passed < len(cases) {
		return errors.New("not all cases passed")
	}
	return nil
}

func main() {
	var l lab
	flag.StringVar(&l.mesh, "mesh", "all", "the pods in the mesh: none, half or all")
	flag.StringVar(&l.netns, "netns", "", "the lab's directory of network namespaces")
	flag.Parse()
	logrus.SetLevel(logrus.WarnLevel)

	if err := run(&l, flag.Args()); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}
