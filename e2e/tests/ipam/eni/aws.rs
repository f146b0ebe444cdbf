// SPDX-License-Identifier: Apache-2.0
//! moto as EC2, STS and IAM, and a stand-in for the instance metadata. Both listen on loopback addresses of namespaces
//! without a route out.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::Child;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use crate::fixture::{HANG_TIMEOUT, Host, TestCluster, cloud_python, wait};

pub(super) const MOTO: &str = "127.0.0.1:5000";
const METADATA: &str = "127.0.0.1:5001";
const REGION: &str = "us-east-1";
/// 3 interfaces of 10 addresses.
pub(super) const INSTANCE_TYPE: &str = "m5.large";

/// moto picks addresses at random, and may pick one twice or the router's. This makes it count instead.
const MOTO_MAIN: &str = "\
import itertools, moto.server, moto.ec2.models.elastic_network_interfaces as interfaces
numbers = itertools.count(10)
interfaces.random_private_ip = lambda cidr: f'10.50.0.{next(numbers)}'
moto.server.main(['-H', '127.0.0.1', '-p', '5000'])";

/// The actions that the reference page lists.
const ACTIONS: [&str; 13] = [
    "DescribeNetworkInterfaces",
    "DescribeSubnets",
    "DescribeVpcs",
    "DescribeRouteTables",
    "DescribeSecurityGroups",
    "DescribeInstanceTypes",
    "CreateNetworkInterface",
    "CreateTags",
    "AttachNetworkInterface",
    "ModifyNetworkInterfaceAttribute",
    "DeleteNetworkInterface",
    "AssignPrivateIpAddresses",
    "UnassignPrivateIpAddresses",
];

/// A VPC with one subnet and one instance. moto verifies the operator's signatures and rights.
pub(super) struct Aws {
    host: Host,
    moto: Child,
    pub(super) vpc: String,
    pub(super) subnet: String,
    pub(super) instance: String,
}

/// The text of each element with this name.
pub(super) fn texts<'a>(xml: &'a str, name: &str) -> Vec<&'a str> {
    let start = format!("<{name}>");
    let rests = xml
        .match_indices(&start)
        .map(|(index, _)| &xml[index + start.len()..]);
    rests.filter_map(|rest| rest.split('<').next()).collect()
}

fn text(xml: &str, name: &str) -> Result<String> {
    Ok((*texts(xml, name)
        .first()
        .with_context(|| format!("no {name} in {xml}"))?)
    .to_owned())
}

fn policy() -> String {
    let actions = ACTIONS.map(|action| format!("ec2:{action}"));
    json!({"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": actions, "Resource": "*"}]}).to_string()
}

/// Settings that point every AWS endpoint at this module's servers.
pub(super) fn endpoints() -> Vec<(&'static str, &'static str)> {
    vec![
        ("CILIUM_EC2_API_ENDPOINT", "http://127.0.0.1:5000"),
        ("AWS_ENDPOINT_URL_STS", "http://127.0.0.1:5000"),
        ("AWS_EC2_METADATA_SERVICE_ENDPOINT", "http://127.0.0.1:5001"),
    ]
}

impl Aws {
    pub(super) fn start(cluster: &TestCluster) -> Result<Self> {
        let log = File::create(cluster.dir().join("moto.log"))?;
        let mut command = cluster.control.command(cloud_python()?);
        command
            .args(["-c", MOTO_MAIN])
            .env_clear()
            .envs(endpoints());
        command.envs([
            ("AWS_ENDPOINT_URL", "http://127.0.0.1:5000"),
            ("MOTO_EC2_LOAD_DEFAULT_AMIS", "false"),
        ]);
        let mut aws = Self {
            host: cluster.control.clone(),
            moto: command.stdout(log.try_clone()?).stderr(log).spawn()?,
            vpc: String::new(),
            subnet: String::new(),
            instance: String::new(),
        };
        wait("moto listens", || aws.verify_requests_after("inf"))?;
        aws.vpc = text(
            &aws.ec2("CreateVpc", &[("CidrBlock", "10.50.0.0/16")])?,
            "vpcId",
        )?;
        let zone = format!("{REGION}a");
        let subnet = [
            ("VpcId", &*aws.vpc),
            ("CidrBlock", "10.50.0.0/24"),
            ("AvailabilityZone", &zone),
        ];
        aws.subnet = text(&aws.ec2("CreateSubnet", &subnet)?, "subnetId")?;
        let instance = [
            ("ImageId", "ami-12345678"),
            ("MinCount", "1"),
            ("MaxCount", "1"),
            ("InstanceType", INSTANCE_TYPE),
            ("SubnetId", &aws.subnet),
        ];
        aws.instance = text(&aws.ec2("RunInstances", &instance)?, "instanceId")?;
        let values = BTreeMap::from([
            ("mac", "02:00:00:00:00:01"),
            ("instance-id", &aws.instance),
            ("instance-type", INSTANCE_TYPE),
            ("placement/region", REGION),
            ("placement/availability-zone", &zone),
            ("network/interfaces/macs/02:00:00:00:00:01/vpc-id", &aws.vpc),
            (
                "network/interfaces/macs/02:00:00:00:00:01/subnet-id",
                &aws.subnet,
            ),
        ]);
        for host in [&cluster.control, &cluster.nodes[0].host] {
            serve_metadata(host, &values)?;
        }
        Ok(aws)
    }

    /// Creates a user with the operator's rights, and returns its access key and secret.
    pub(super) fn access_key(&self) -> Result<(String, String)> {
        let user = ("UserName", "operator");
        self.iam("CreateUser", &[user])?;
        self.iam(
            "PutUserPolicy",
            &[user, ("PolicyName", "eni"), ("PolicyDocument", &policy())],
        )?;
        let key = self.iam("CreateAccessKey", &[user])?;
        Ok((text(&key, "AccessKeyId")?, text(&key, "SecretAccessKey")?))
    }

    /// Creates a role with the operator's rights, and returns its ARN.
    pub(super) fn role(&self) -> Result<String> {
        let role = ("RoleName", "operator");
        let created = self.iam("CreateRole", &[role, ("AssumeRolePolicyDocument", "{}")])?;
        self.iam(
            "PutRolePolicy",
            &[role, ("PolicyName", "eni"), ("PolicyDocument", &policy())],
        )?;
        text(&created, "Arn")
    }

    pub(super) fn ec2(&self, action: &str, parameters: &[(&str, &str)]) -> Result<String> {
        self.call("ec2", "2016-11-15", action, parameters)
    }

    fn iam(&self, action: &str, parameters: &[(&str, &str)]) -> Result<String> {
        self.call("iam", "2010-05-08", action, parameters)
    }

    /// The test's own calls are not signed, so verification pauses for each.
    fn call(
        &self,
        service: &str,
        version: &str,
        action: &str,
        parameters: &[(&str, &str)],
    ) -> Result<String> {
        let encode = |value: &str| {
            value
                .bytes()
                .map(|byte| format!("%{byte:02X}"))
                .collect::<String>()
        };
        let pairs = parameters
            .iter()
            .map(|(name, value)| format!("&{name}={}", encode(value)));
        let body = format!(
            "Action={action}&Version={version}{}",
            pairs.collect::<String>()
        );
        let headers = format!(
            "content-type: application/x-www-form-urlencoded\r\n\
             authorization: AWS4-HMAC-SHA256 Credential=test/20260101/{REGION}/{service}/aws4_request, SignedHeaders=host, Signature=0"
        );
        self.verify_requests_after("inf")?;
        let response = self.post("/", &headers, &body);
        self.verify_requests_after("0")?;
        response.with_context(|| action.to_owned())
    }

    /// Lets this many requests pass without verification.
    pub(super) fn verify_requests_after(&self, count: &str) -> Result<()> {
        self.post("/moto-api/reset-auth", "content-type: text/plain", count)
            .map(drop)
    }

    fn post(&self, path: &str, headers: &str, body: &str) -> Result<String> {
        let mut stream = self.host.run(|| Ok(TcpStream::connect(MOTO)?))?;
        stream.set_read_timeout(Some(HANG_TIMEOUT))?;
        let length = body.len();
        stream.write_all(format!("POST {path} HTTP/1.0\r\nhost: {MOTO}\r\n{headers}\r\ncontent-length: {length}\r\n\r\n{body}").as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        ensure!(response.split(' ').nth(1) == Some("200"), "{response}");
        Ok(response)
    }
}

impl Drop for Aws {
    fn drop(&mut self) {
        let _ = self.moto.kill();
        let _ = self.moto.wait();
    }
}

/// Serves `values` until the process ends, to requests with a session token.
fn serve_metadata(host: &Host, values: &BTreeMap<&str, &str>) -> Result<()> {
    let line = |(key, value): (&&str, &&str)| {
        (
            format!("GET /latest/meta-data/{key} HTTP/1.1"),
            (*value).to_owned(),
        )
    };
    let values: BTreeMap<String, String> = values.iter().map(line).collect();
    let listener = host.run(|| Ok(TcpListener::bind(METADATA)?))?;
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let has_token = head
                .iter()
                .any(|line| line == "x-aws-ec2-metadata-token: session");
            let response = match head.first().map_or("", String::as_str) {
                "PUT /latest/api/token HTTP/1.1" => Some("session"),
                request => values
                    .get(request)
                    .map(String::as_str)
                    .filter(|_| has_token),
            };
            let (status, body) = response.map_or((404, ""), |body| (200, body));
            let _ = write!(
                stream,
                "HTTP/1.1 {status} \r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            );
        }
    });
    Ok(())
}
