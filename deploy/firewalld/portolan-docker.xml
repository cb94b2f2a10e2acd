<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>Portolan next to Docker</short>
  <description>Gossip and overlay between nodes that also run Docker or Podman</description>
  <port protocol="tcp" port="7948"/>
  <port protocol="udp" port="7948"/>
  <port protocol="udp" port="4799"/>
  <port protocol="udp" port="7949"/>
</service>
